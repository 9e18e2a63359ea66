//! Runs a message or a batch through one inbox transaction: claim, handler, guard, commit.
//!
//! This module is independent of the broker. [`handstamp_flow::TransactionMachine`] decides the order of the steps.

pub mod banner;
mod call;
mod cause;
mod consumer;
mod context;
mod execute;
mod format;
mod hook;
mod ingest;
mod instance;
mod job;
mod learned;
mod leased;
mod park;
mod read;
mod rescued;
mod sharing;
mod spec;

use serde::de::DeserializeOwned;
use sqlx::{Pool, Transaction};

pub use consumer::Consumer;
pub use hook::{Hook, Next};
pub use instance::key_definition;
pub use job::{
    Duplicate, Job, JobDone, JobFailure, Origin, ParkedMessage, QueueOrigin, SharingReport, Task, Times,
    UnusableValue, summarise,
};
pub use spec::{DatabaseOf, HandlerSpec, NeedsOf};

pub use handstamp_flow::Disposition;

use crate::failure::{Failure, FailureKind};
use crate::handler::Handler;
use crate::store::results;
use handstamp_core::key::fingerprint_without;
use handstamp_core::message::{Arguments, Message, Provides};
use handstamp_flow::AbortReason;

/// Runs `message` through the handler `H` in one inbox transaction, unless its key was already applied.
///
/// Use this for messages that arrive outside a worker, and acknowledge the message only after it returns `Ok`. The caller must limit
/// retries: every call counts as attempt 1, so `attempts` and the circuit breaker have no effect, and an ordinary
/// handler error is returned without ever parking the message.
///
/// A message that can never be applied (no key, undecodable, rejected by the handler) becomes a dead letter, and the
/// result is `Ok(Parked)`; with `on_failure = block` or `stop` it is an error instead. The first call registers the
/// consumer.
///
/// ```no_run
/// # use handstamp::{Failure, Handler, Message};
/// # async fn receive<credit>(pool: &sqlx::PgPool, id: &str, body: &[u8]) -> Result<(), Failure>
/// # where credit: Handler<Arguments = (), Access = sqlx::PgConnection> {
/// let message = Message::builder().header("event_id", id).payload(body).build();
/// let disposition = handstamp::apply::<credit>(pool, &message).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// Fails if the message could not be processed. Nothing was committed, unless the [kind](FailureKind) is
/// `CommitUnknown` or `TransactionEnded`. `Failure::is_retryable` reports whether a retry can help.
pub async fn apply<H>(pool: &Pool<DatabaseOf<H>>, message: &Message) -> Result<Disposition, Failure>
where
    H: Handler<Arguments: Arguments>,
    (): Provides<NeedsOf<H>>,
{
    apply_with_state::<H>(pool, &(), message).await
}

/// As [`apply`], for handlers that take `State`.
///
/// # Errors
/// As [`apply`].
pub async fn apply_with_state<H: Handler<Arguments: Arguments>>(
    pool: &Pool<DatabaseOf<H>>,
    state: &impl Provides<NeedsOf<H>>,
    message: &Message,
) -> Result<Disposition, Failure> {
    Consumer::of::<H>(state).apply(pool, message).await
}

/// As [`apply`], but inside your own transaction, so that the message and your other writes commit together.
///
/// It takes the transaction and returns it. On an error, or if the future is dropped, the whole transaction rolls back. A
/// duplicate or a parked message is no error: check the disposition before you write anything that depends on it.
///
/// ```no_run
/// # use handstamp::{BoxError, Disposition, Handler, Message};
/// # async fn receive<credit>(pool: &sqlx::PgPool, message: &Message) -> Result<(), BoxError>
/// # where credit: Handler<Arguments = (), Access = sqlx::PgConnection> {
/// let (mut tx, disposition) = handstamp::apply_in::<credit>(pool, pool.begin().await?, message).await?;
/// if disposition == Disposition::Applied {
///     sqlx::query("UPDATE imports SET rows = rows + 1").execute(&mut *tx).await?;
/// }
/// tx.commit().await?;
/// # Ok(()) }
/// ```
///
/// The handler runs in a savepoint. Your transaction's lock timeout and durability apply, and settings that the handler
/// changes stay until it ends. If the handler has `isolation`, your transaction must be at that level or have run no
/// query yet. `pool` must be the transaction's pool, and is used only to diagnose a failure.
///
/// # Errors
/// As [`apply`]. Retry the whole transaction. Fails with `Configuration` if the handler has `effect = lease(…)`.
pub async fn apply_in<H>(
    pool: &Pool<DatabaseOf<H>>,
    transaction: Transaction<'static, DatabaseOf<H>>,
    message: &Message,
) -> Result<(Transaction<'static, DatabaseOf<H>>, Disposition), Failure>
where
    H: Handler<Arguments: Arguments>,
    (): Provides<NeedsOf<H>>,
{
    apply_in_with_state::<H>(pool, transaction, &(), message).await
}

/// As [`apply_in`], for handlers that take `State`.
///
/// # Errors
/// As [`apply_in`].
pub async fn apply_in_with_state<H: Handler<Arguments: Arguments>>(
    pool: &Pool<DatabaseOf<H>>,
    transaction: Transaction<'static, DatabaseOf<H>>,
    state: &impl Provides<NeedsOf<H>>,
    message: &Message,
) -> Result<(Transaction<'static, DatabaseOf<H>>, Disposition), Failure> {
    Consumer::of::<H>(state).apply_in(pool, transaction, message).await
}

/// Returns the result that the handler `H` saved with `store_result` when it applied this message.
///
/// Returns `None` if the handler stored no result, the key has been pruned, or the key was applied with a different
/// payload. Use it to give a repeated request the same response:
///
/// ```
/// use handstamp::{BoxError, Inbox, Json, Message, apply, idempotent, stored_result};
/// use sqlx::{Sqlite, SqlitePool};
/// # #[derive(serde::Deserialize)] struct Order { cents: i64 }
///
/// #[idempotent(consumer = "orders", key = header("idempotency-key"))]
/// async fn order(Json(order): Json<Order>, inbox: &mut Inbox<Sqlite>) -> Result<(), BoxError> {
///     let receipt = format!("{} cents", order.cents);
///     inbox.store_result(&receipt).await?;
///     Ok(())
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), BoxError> {
/// let pool = SqlitePool::connect("sqlite::memory:").await?;
/// handstamp::migrate(&pool).await?;
/// let request = Message::builder().header("idempotency-key", "7").payload(r#"{"cents": 1250}"#).build();
/// for _ in 0..2 {
///     apply::<order>(&pool, &request).await?;
///     let receipt: Option<String> = stored_result::<order, _>(&pool, &request).await?;
///     assert_eq!(receipt.as_deref(), Some("1250 cents"));
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
/// Fails with `Key` if the message has no usable key, `Decode` if the result does not deserialize to `T`,
/// `Cancelled` if the schema registry is unavailable, or `Environment` if the database fails.
pub async fn stored_result<H, T>(pool: &Pool<DatabaseOf<H>>, message: &Message) -> Result<Option<T>, Failure>
where
    H: Handler,
    T: DeserializeOwned,
{
    let format = H::FORMAT.map(|format| format.with_message_key(H::KEY.decodes_message_key()));
    let message = &format::decode(format, message).await?;
    let key = call::caught(|| H::KEY.read(message)).map_err(|error| Failure::new(FailureKind::Key, error))?;
    let fingerprint = fingerprint_without(H::OPTIONS.volatile, &H::KEY, message);
    let Some(result) = results::read(pool, H::CONSUMER, &key.stored(), fingerprint).await? else {
        return Ok(None);
    };
    let result = serde_json::from_str(&result).map_err(|error| {
        let key = key.readable();
        let text = format!(
            "failed to deserialize the stored result of `{}` for key {key} as the requested type: {error}",
            H::CONSUMER
        );
        Failure::new(FailureKind::Decode, text)
    })?;
    Ok(Some(result))
}

impl From<FailureKind> for AbortReason {
    fn from(kind: FailureKind) -> Self {
        match kind {
            FailureKind::Environment => Self::Environment,
            FailureKind::CommitUnknown => Self::Unknown,
            FailureKind::Handler => Self::Handler,
            FailureKind::Key | FailureKind::Decode => Self::Unreadable,
            FailureKind::Rejected => Self::Rejected,
            FailureKind::TransactionEnded => Self::TransactionEnded,
            FailureKind::WentBack => Self::WentBack,
            FailureKind::Superseded => Self::Superseded,
            FailureKind::Cancelled => Self::Cancelled,
            FailureKind::Configuration => Self::Misconfigured,
        }
    }
}
