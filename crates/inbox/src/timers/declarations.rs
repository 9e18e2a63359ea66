//! Stores the schedules of attributes, each as a repeating timer with an empty name.
//!
//! Workers renew the schedule that they declare. Another replaces or removes it only once nobody does, so two versions
//! of a program never alternate.

use std::time::Duration;

use sqlx::Pool;
use tracing::info;

use super::timing::{Due, Recipient, Timing};
use super::write::NewTimer;
use crate::db::{ConsumerId, Dialect, FromRow, Row, SqlxSession, Timed as _, acquire, sql};
use crate::failure::{Failure, FailureKind};
use crate::outbox::publish::EventOrigin;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::message::Message;
use handstamp_core::record::NewEvent;
use handstamp_flow::{DeclarationStep, DeclarationWatch, Millis, StoredDeclaration};
use handstamp_schedule::Schedule;

const STEP: &str = "declaring a schedule";
const SELECT: &str = "SELECT consumer, schedule, declared_until, {unix_ms} AS now_ms
                      FROM handstamp.timers WHERE name = ''";

/// A consumer, and its attribute's schedule as the database stores it.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    pub id: ConsumerId,
    pub name: &'static str,
    pub schedule: Option<&'static str>,
    watch: DeclarationWatch,
}

impl Declaration {
    pub fn new(id: ConsumerId, name: &'static str, schedule: Option<&'static str>) -> Self {
        Self { id, name, schedule, watch: DeclarationWatch::default() }
    }

    /// Returns whether it has a schedule to renew, or another version's to watch.
    pub fn is_active(&self) -> bool {
        self.schedule.is_some() || self.watch.is_waiting()
    }

    fn step(&mut self, stored: Option<&StoredSchedule>, interval: Duration) -> DeclarationStep<'static> {
        let (consumer, was_waiting) = (self.name, self.watch.is_waiting());
        let step = self.watch.step(self.schedule, stored.map(StoredSchedule::declaration), interval.into());
        match (was_waiting, self.watch.is_waiting(), self.schedule) {
            (false, true, _) => info!(
                consumer,
                "a changed schedule waits until the workers that declare the stored one have stopped"
            ),
            (true, false, Some(_)) => info!(consumer, "a changed schedule took effect"),
            (true, false, None) => info!(consumer, "removed a schedule that no running worker declares"),
            _ => {}
        }
        step
    }
}

/// Brings the stored schedules in line with this worker's, which calls again within `interval` while one is active. Returns
/// whether the clock has gone back.
pub async fn declare<DB: TransactionStore>(
    pool: &Pool<DB>,
    own: &mut [Declaration],
    interval: Duration,
) -> Result<bool, Failure> {
    let mut went_back = false;
    let stored: Vec<StoredSchedule> =
        sql(SELECT).fetch_all(&mut *acquire(pool).await?).timed::<DB>(STEP).await?;
    for own in own {
        let stored = stored.iter().find(|stored| stored.consumer == own.id.0);
        if let Some(stored) = stored.filter(|stored| stored.declaration().is_from_the_future(interval.into()))
        {
            went_back = true;
            sql("UPDATE handstamp.timers SET declared_until = $2 WHERE name = '' AND consumer = $1")
                .persistent(false)
                .bind(own.id.0)
                .bind(stored.now_ms + 60_000)
                .execute(&mut *acquire(pool).await?)
                .timed::<DB>(STEP)
                .await?;
        }
        let step = own.step(stored, interval);
        if step == DeclarationStep::Keep {
            continue;
        }
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        if step == DeclarationStep::Remove {
            sql("DELETE FROM handstamp.timers WHERE name = '' AND consumer = $1 AND declared_until < {unix_ms}")
                .persistent(false)
                .bind(own.id.0)
                .execute(connection)
                .timed::<DB>(STEP)
                .await?;
        }
        if let DeclarationStep::Set { schedule, lease } | DeclarationStep::Replace { schedule, lease } = step
        {
            set::<DB>(connection, own, schedule, lease.into()).await?;
        }
        transaction.commit().await?;
    }
    Ok(went_back)
}

async fn set<DB: TransactionStore>(
    connection: &mut DB::Connection,
    own: &Declaration,
    schedule: &str,
    lease: Duration,
) -> Result<(), Failure> {
    let schedule =
        Schedule::decode(schedule).map_err(|error| Failure::new(FailureKind::Configuration, error))?;
    let timer = NewTimer {
        origin: EventOrigin { consumer: own.id, cluster: None },
        recipient: &Recipient::Consumer(own.name.to_owned()),
        event: NewEvent {
            event_id: String::new(),
            topic: String::new(),
            key: None,
            payload: Some(b"null".into()),
            headers: Message::builder().build().headers(),
        },
        timing: &Timing { due: Due::Repeats(schedule), name: Some(String::new()), if_absent: false },
        declared_for: Some(lease),
    };
    timer.write(&mut SqlxSession::<DB>(connection)).timed::<DB>(STEP).await.map(drop)
}

struct StoredSchedule {
    consumer: i16,
    text: String,
    declared_until: i64,
    now_ms: i64,
}

impl StoredSchedule {
    fn declaration(&self) -> StoredDeclaration<'_> {
        let [until, now] = [self.declared_until, self.now_ms].map(|time| Millis(time.unsigned_abs()));
        StoredDeclaration { schedule: &self.text, until, now }
    }
}

impl FromRow for StoredSchedule {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            consumer: row.get("consumer")?,
            text: row.get("schedule")?,
            declared_until: row.get("declared_until")?,
            now_ms: row.get("now_ms")?,
        })
    }
}
