//! Records which builds have crashed on a consumer's messages.
//!
//! A marker is a row of `crashes` whose count is zero, and whose `message` is a build with random spare bits.

use sqlx::Pool;
use uuid::Uuid;

use crate::db::executable::{self, SPARE_BITS};
use crate::db::{ConsumerId, Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_flow::{Build, BuildCrash, CrashTrial};

const STEP: &str = "counting crashes";

/// Says that this build has crashed, until it is removed.
#[derive(Clone, Copy, Debug)]
pub struct BuildMarker(ConsumerId, i64);

impl BuildMarker {
    /// Writes one before a suspect message runs.
    pub async fn write<DB: TransactionStore>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<Self, Failure> {
        let marker = Self(
            consumer,
            executable::current().await.0 | Uuid::now_v7().as_u64_pair().1.cast_signed() & SPARE_BITS,
        );
        let insert =
            "INSERT INTO handstamp.crashes (consumer, message, crashes, marked_at) VALUES ($1, $2, 0, {now})";
        marker.execute(pool, insert).await.map(|()| marker)
    }

    pub async fn remove<DB: TransactionStore>(self, pool: &Pool<DB>) -> Result<(), Failure> {
        self.execute(pool, "DELETE FROM handstamp.crashes WHERE consumer = $1 AND message = $2").await
    }

    async fn execute<DB: TransactionStore>(
        self,
        pool: &Pool<DB>,
        statement: &'static str,
    ) -> Result<(), Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        sql(statement)
            .bind(self.0.0)
            .bind(self.1)
            .execute(transaction.connection())
            .timed::<DB>(STEP)
            .await?;
        transaction.commit().await
    }
}

/// Returns what became of a `crashed` dead letter that was released alone, and the crashes of all builds.
pub(super) async fn trial<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    letter: Option<i64>,
) -> Result<(CrashTrial, Vec<BuildCrash>), Failure> {
    let connection = &mut *acquire(pool).await?;
    // In this order, a try that crashes between the statements is seen by one of them.
    let state = sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE consumer = $1 AND closed_at IS NULL AND replay_at IS NOT NULL AND taken > 0 AND reason = 'crashed'),
               EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE id = $2 AND outcome = 'replayed')")
    .persistent(false)
    .bind(consumer.0)
    .bind(letter)
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await?;
    let state = match state {
        (true, _) => CrashTrial::Running,
        (false, true) => CrashTrial::Succeeded,
        (false, false) => CrashTrial::Open,
    };
    let markers: Vec<(i64, i64)> =
        sql("SELECT message, {unix marked_at} FROM handstamp.crashes WHERE consumer = $1 AND crashes = 0")
            .bind(consumer.0)
            .fetch_all(connection)
            .timed::<DB>(STEP)
            .await?;
    Ok((
        state,
        markers
            .into_iter()
            .map(|(marker, at)| BuildCrash { build: Build(marker & !SPARE_BITS), at })
            .collect(),
    ))
}
