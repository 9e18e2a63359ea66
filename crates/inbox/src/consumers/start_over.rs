//! Makes a consumer of a development database process everything again.

use serde_json::json;
use sqlx::Pool;

use super::progress::moves::begin_long;
use super::progress::{TrackedPartition, write_reset};
use super::switches;
use crate::db::{Consumer, Syntax, Timed as _, acquire, audit, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, TransactionStore};
use crate::waiting::transitions;
use handstamp_flow::ProcessedOffsets;

const ACTION: &str = "consumers start-over";
const STEP: &str = "starting the consumer over";

/// Counts and deletes the keys in each table. Only PostgreSQL has the second.
const KEYS: [[&str; 2]; 2] = [
    [
        "SELECT count(*) FROM handstamp.inbox WHERE consumer = $1",
        "DELETE FROM handstamp.inbox WHERE consumer = $1",
    ],
    [
        "SELECT count(*) FROM handstamp.inbox_by_day WHERE consumer = $1",
        "DELETE FROM handstamp.inbox_by_day WHERE consumer = $1",
    ],
];

/// Deletes what a consumer knows of its messages, besides their keys and waiting rows.
const DELETIONS: [&str; 10] = [
    "DELETE FROM handstamp.blocked WHERE consumer = $1",
    "DELETE FROM handstamp.caught_up WHERE consumer = $1",
    "DELETE FROM handstamp.crashes WHERE consumer = $1",
    "DELETE FROM handstamp.key_history WHERE consumer = $1",
    "DELETE FROM handstamp.leases WHERE consumer = $1",
    "DELETE FROM handstamp.record_types WHERE consumer = $1",
    "DELETE FROM handstamp.results WHERE consumer = $1",
    "DELETE FROM handstamp.timers WHERE consumer = $1 AND schedule IS NULL",
    "DELETE FROM handstamp.versions WHERE consumer = $1",
    "UPDATE handstamp.sweeps SET forgotten_before = NULL, oldest = NULL WHERE consumer = $1",
];

/// What [`start_over`] deletes.
#[derive(Clone, Copy, Debug)]
pub struct Deleted {
    pub keys: u64,
    /// Dead letters, jobs and stored messages.
    pub rows: u64,
}

/// Deletes a consumer's history, and moves it to these offsets. Unless `is_confirmed`, it only counts.
/// No worker may be running the consumer.
///
/// # Errors
/// `Configuration` if the consumer has taken over from another.
pub async fn start_over<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    starts: &[(TrackedPartition, i64)],
    is_confirmed: bool,
) -> Result<Deleted, Failure> {
    let Consumer { id, name, .. } = consumer;
    if switches::find(pool, *id).await?.is_some() {
        return Err(Failure::new(
            FailureKind::Configuration,
            format!(
                "`{name}` cannot start over: it has taken over from another consumer, whose table still has its ids; use a new database"
            ),
        ));
    }
    let mut transaction = begin_long(pool).await?;
    let connection = transaction.connection();
    let mut keys = 0;
    let tables = match DB::SYNTAX {
        Syntax::Postgres => &KEYS[..],
        Syntax::Sqlite => &KEYS[..1],
    };
    for &[count, delete] in tables {
        keys += sql(count).bind(id.0).fetch_one::<i64, _>(connection).timed_by(HOUSEKEEPING, STEP).await?;
        if is_confirmed {
            sql(delete).bind(id.0).execute(connection).timed_by(HOUSEKEEPING, STEP).await?;
        }
    }
    let open = sql("SELECT count(*) FROM handstamp.dead_letters WHERE consumer = $1 AND closed_at IS NULL");
    let rows: i64 = open.bind(id.0).fetch_one(connection).timed_by(HOUSEKEEPING, STEP).await?;
    if is_confirmed {
        transitions::delete_all::<DB>(connection, *id).timed_by(HOUSEKEEPING, STEP).await?;
        for deletion in DELETIONS {
            sql(deletion).bind(id.0).execute(connection).timed_by(HOUSEKEEPING, STEP).await?;
        }
        for (partition, next) in starts {
            write_reset::<DB>(connection, ACTION, consumer, partition, *next, &ProcessedOffsets::default())
                .await?;
        }
        audit::record::<DB>(connection, ACTION, Some(name), &json!({ "keys": keys, "rows": rows })).await?;
    }
    transaction.commit().await?;
    Ok(Deleted { keys: keys.unsigned_abs(), rows: rows.unsigned_abs() })
}

/// Moves a consumer to these offsets, and deletes nothing. Its workers can keep running.
pub async fn rewind<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    starts: &[(TrackedPartition, i64)],
) -> Result<(), Failure> {
    let mut transaction = begin_long(pool).await?;
    for (partition, next) in starts {
        write_reset::<DB>(
            transaction.connection(),
            ACTION,
            consumer,
            partition,
            *next,
            &ProcessedOffsets::default(),
        )
        .await?;
    }
    transaction.commit().await
}

/// Returns whether a consumer was registered over a day ago.
pub async fn is_established<DB: TransactionStore>(pool: &Pool<DB>) -> Result<bool, Failure> {
    sql("SELECT EXISTS (SELECT 1 FROM handstamp.consumers WHERE registered_at < {now + -86400})")
        .fetch_one(&mut *acquire(pool).await?)
        .timed::<DB>(STEP)
        .await
}
