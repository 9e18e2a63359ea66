use std::time::Duration;

use handstamp::{BoxError, Effects, Inbox, Json, Position, idempotent, reject};
use handstamp_core::failpoint::{Point, reached};
use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, Postgres};
use tokio::time::sleep;

use super::announcement;
use super::dependency::Dependency;
use super::lock_conflict::LockConflict;
use super::misuse::TransactionMisuse;
use super::projection::Projection;
use super::service::Service;
use super::trigger::signal_self;

/// The consumer name of every handler that makes deposits.
pub const CONSUMER: &str = "laboratory";
/// How long a handler runs before [`HandlerFault::Crashes`] ends its process.
pub const TIME_TO_CRASH: Duration = Duration::from_secs(2);
/// How often a message may fail before it is parked.
pub const ATTEMPTS: u32 = 3;

/// The payload of a load record.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Deposit {
    pub event: i64,
    pub account: i64,
    pub amount: i64,
    pub trouble: HandlerFault,
}

/// Additional handler behaviour for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandlerFault {
    /// The handler succeeds.
    None,
    /// Fails this many times.
    Fails(u32),
    /// Rejects the event.
    Rejected,
    /// Works for this many milliseconds.
    Works(u32),
    /// Competes for locks with similar events.
    Contends(LockConflict),
    /// Misuses the transaction.
    Misbehaves(TransactionMisuse),
    /// Fails while the [`Dependency`] is down.
    NeedsDependency,
    /// Crashes the process.
    Crashes,
}

/// The handler of most scenarios. It skips tombstones, so that a partition also advances without a transaction.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip, batch = 500
)]
pub async fn deposit(
    Json(deposit): Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    let projection = Projection::load(&deposit, &position, inbox).await?;
    deposit.apply(position.partition, position.offset, inbox.attempt(), inbox).await?;
    Service::enqueue(&deposit, inbox).await?;
    announcement::publish(&deposit, inbox).await?;
    reached(Point::InHandler);
    inject_fault(&deposit, &position, inbox).await?;
    if let Some(projection) = projection {
        projection.save(&deposit, &position, inbox).await?;
    }
    Ok(())
}

async fn inject_fault(
    deposit: &Deposit,
    position: &Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    let attempt = inbox.attempt();
    match deposit.trouble {
        HandlerFault::Rejected => Err(reject("not a deposit").into()),
        HandlerFault::Works(milliseconds) => {
            sleep(Duration::from_millis(milliseconds.into())).await;
            Ok(())
        }
        HandlerFault::Contends(conflict) => Ok(conflict.act(inbox).await?),
        HandlerFault::Misbehaves(misuse) => misuse.act(position.partition, position.offset, inbox).await,
        HandlerFault::NeedsDependency => Dependency::call(inbox).await,
        HandlerFault::Crashes => {
            sleep(TIME_TO_CRASH).await;
            signal_self(libc::SIGKILL);
            // The signal may reach this thread last.
            std::future::pending().await
        }
        HandlerFault::Fails(times) if attempt <= times => Err(format!("failure {attempt} of {times}").into()),
        _ => Ok(()),
    }
}

/// Like `deposit`, with default options.
#[idempotent(consumer = "laboratory", key = header("event_id"))]
pub async fn defaults(
    message: Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    deposit(message, position, inbox).await
}

/// Like `defaults`, with `order = key`.
#[idempotent(consumer = "laboratory", key = header("event_id"), order = key)]
pub async fn defaults_keyed(
    message: Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    deposit(message, position, inbox).await
}

/// Like `deposit`, with one transaction per message.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip
)]
pub async fn alone(
    message: Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    deposit(message, position, inbox).await
}

/// Like `deposit`, with one call per batch.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip
)]
pub async fn together(
    messages: Vec<Json<Deposit>>,
    positions: Vec<Position>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    for (message, position) in messages.into_iter().zip(positions) {
        deposit(message, position, inbox).await?;
    }
    Ok(())
}

/// Like `deposit`, with recorded effects.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip
)]
pub fn recorded(Json(deposit): Json<Deposit>, position: Position, fx: &mut Effects) -> Result<(), BoxError> {
    deposit.record(&position, 1, fx);
    reached(Point::InHandler);
    match deposit.trouble {
        HandlerFault::None => Ok(()),
        trouble => Err(format!("{trouble:?}").into()),
    }
}

/// Like `deposit`, with `order = key`.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), order = key, attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip, batch = 500
)]
pub async fn keyed(
    message: Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    deposit(message, position, inbox).await
}

/// Also prunes keys after a retention window.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), order = key, attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip, batch = 500, retention = "8 days", on_late = apply
)]
pub async fn kept(
    message: Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    deposit(message, position, inbox).await
}

/// Like `deposit`, with `mode = stored`.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), mode = stored, workers = 2, attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip, batch = 500
)]
pub async fn stored(
    message: Json<Deposit>,
    position: Position,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    deposit(message, position, inbox).await
}

impl Deposit {
    /// Writes the effects. No constraint prevents duplicates.
    pub async fn apply(
        &self,
        partition: i32,
        offset: i64,
        attempt: u32,
        connection: &mut PgConnection,
    ) -> sqlx::Result<()> {
        sqlx::query("UPDATE account SET balance = balance + $1 WHERE id = $2")
            .bind(self.amount)
            .bind(self.account)
            .execute(&mut *connection)
            .await?;
        sqlx::query(
            "INSERT INTO effects (event, account, amount, partition, position, process, attempt)
             VALUES ($1, $2, $3, $4, $5, $6, $7)",
        )
        .bind(self.event)
        .bind(self.account)
        .bind(self.amount)
        .bind(partition)
        .bind(offset)
        .bind(i64::from(std::process::id()))
        .bind(i64::from(attempt))
        .execute(connection)
        .await?;
        Ok(())
    }
    /// Records the effects for the runtime to write.
    pub fn record(&self, position: &Position, attempt: u32, fx: &mut Effects) {
        fx.execute("UPDATE account SET balance = balance + $1 WHERE id = $2", (self.amount, self.account));
        let (process, attempt) = (i64::from(std::process::id()), i64::from(attempt));
        fx.execute(
            "INSERT INTO effects (event, account, amount, partition, position, process, attempt)
             VALUES ($1, $2, $3, $4, $5, $6, $7)",
            (self.event, self.account, self.amount, position.partition, position.offset, process, attempt),
        );
    }
}
