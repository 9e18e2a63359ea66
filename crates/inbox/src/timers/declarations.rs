//! Stores the schedules of attributes, each as a repeating timer with an empty name.
//!
//! Workers renew the schedule that they declare. Another replaces or removes it only once nobody does, so two versions
//! of a program never alternate.

use std::time::Duration;

use sqlx::Pool;

use super::timing::{Due, Recipient, Timing};
use super::write::NewTimer;
use crate::db::{ConsumerId, SqlxSession, Timed as _, acquire, sql};
use crate::failure::{Failure, FailureKind};
use crate::outbox::publish::EventOrigin;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::message::Message;
use handstamp_core::record::NewEvent;
use handstamp_flow::{DeclarationStep, Millis, StoredDeclaration};
use handstamp_schedule::Schedule;

const STEP: &str = "declaring a schedule";

/// A consumer, and its attribute's schedule as the database stores it.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    pub id: ConsumerId,
    pub name: &'static str,
    pub schedule: Option<&'static str>,
}

/// Brings the stored schedules in line with this worker's, which calls again within `interval`.
pub async fn declare<DB: TransactionStore>(
    pool: &Pool<DB>,
    own: &[Declaration],
    interval: Duration,
) -> Result<(), Failure> {
    let stored: Vec<(i16, String, i64)> =
        sql("SELECT consumer, schedule, declared_until - {unix_ms} FROM handstamp.timers WHERE name = ''")
            .fetch_all(&mut *acquire(pool).await?)
            .timed::<DB>(STEP)
            .await?;
    for own in own {
        let stored = stored.iter().find(|(consumer, ..)| *consumer == own.id.0).map(|(_, schedule, left)| {
            StoredDeclaration { schedule, left: u64::try_from(*left).ok().map(Millis) }
        });
        match DeclarationStep::of(own.schedule, stored, interval.into()) {
            DeclarationStep::Keep => {}
            DeclarationStep::Set { schedule, lease } => set(pool, own, schedule, lease.into()).await?,
            DeclarationStep::Remove => {
                remove(pool, own.id).await?;
                tracing::info!(consumer = own.name, "removed a schedule that no running worker declares");
            }
        }
    }
    Ok(())
}

async fn set<DB: TransactionStore>(
    pool: &Pool<DB>,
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
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    timer.write(&mut SqlxSession::<DB>(transaction.connection())).timed::<DB>(STEP).await?;
    transaction.commit().await
}

async fn remove<DB: TransactionStore>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("DELETE FROM handstamp.timers WHERE name = '' AND consumer = $1 AND declared_until < {unix_ms}")
        .persistent(false)
        .bind(consumer.0)
        .execute(transaction.connection())
        .timed::<DB>(STEP)
        .await?;
    transaction.commit().await
}
