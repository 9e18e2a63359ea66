//! Leases for external calls. While a worker holds a message's lease, no other process makes its call.
//!
//! The lease row is committed before the call and deleted in the transaction that applies the message. A call is *open*
//! while it is running or may have taken effect. All times use the database's clock.

use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::{Database, Pool};

use super::Store;
use super::consumers::ConsumerId;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use crate::failure::Failure;
use handstamp_flow::{CallDecision, CallHistory, OnUnknown};

/// The lease on one external call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The SHA-256 of the idempotency key.
    pub effect: [u8; 32],
    /// The holder's fencing token, which is higher than that of any earlier holder of the row.
    pub token: i64,
}

/// A request for a lease.
#[derive(Clone, Copy, Debug)]
pub struct CallLeaseRequest<'a> {
    /// The consumer whose handler makes the call.
    pub consumer: &'a str,
    /// The consumer's key definition.
    pub key_definition: &'a str,
    /// The key of its message, as the inbox stores it.
    pub key: &'a [u8],
    /// `consumer:key`, for the provider.
    pub idempotency_key: &'a str,
    /// How long the lease lasts unless it is renewed.
    pub span: Duration,
    /// The policy to apply if an earlier call's outcome is unknown.
    pub on_unknown: OnUnknown,
    /// The id of the dead letter being replayed.
    pub letter: Option<i64>,
}

/// The result of a lease request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallLeaseResult {
    /// The key for the provider: the one that any open call has used.
    pub idempotency_key: String,
    /// The action that the worker must take.
    pub calling: CallDecision,
    /// The lease, if the decision is to make or skip the call.
    pub lease: Option<Lease>,
    /// The number of earlier calls that may have taken effect.
    pub open: u32,
}

/// A call that may have taken effect and whose lease has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbandonedCall {
    /// The name of the consumer whose handler made it.
    pub consumer: String,
    /// The key that was sent to the provider.
    pub idempotency_key: String,
    /// When it was made, in Unix seconds.
    pub called_at: i64,
}

impl From<(String, String, i64)> for AbandonedCall {
    fn from((consumer, idempotency_key, called_at): (String, String, i64)) -> Self {
        Self { consumer, idempotency_key, called_at }
    }
}

/// A locked lease: open calls, whether one is running, whether one is confirmed, the last token, the age of the oldest
/// call in seconds, and the key for the provider.
pub type LeaseRow = (i32, bool, bool, i64, Option<i64>, String);

/// The prefix of an idempotency key that was replaced by its hash. No consumer name contains `=`.
const HASHED: &str = "sha256=";

/// Returns the id of a lease, which is the same for a key and for its hashed form.
fn effect(idempotency_key: &str) -> [u8; 32] {
    let hash = idempotency_key.strip_prefix(HASHED).and_then(|hash| hex::FromHex::from_hex(hash).ok());
    hash.unwrap_or_else(|| Sha256::digest(idempotency_key).into())
}

/// Replaces a key that is longer than Stripe's limit by its hash.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn provider_key(key: &str) -> String {
    if key.len() <= 255 { key.to_owned() } else { format!("{HASHED}{}", hex::encode(effect(key))) }
}

/// Requests the lease for a call. Returns `None` if the message has since been applied, or the consumer's name or key
/// definition has changed.
///
/// # Errors
/// `Environment` or `CommitUnknown`. Nothing was called.
pub async fn take<DB: Store>(
    pool: &Pool<DB>,
    asked: &CallLeaseRequest<'_>,
) -> Result<Option<CallLeaseResult>, Failure> {
    let failed = |error| Failure::environment("acquiring a lease", error);
    let effect = effect(asked.idempotency_key);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    // Lock the name and key definition, because the idempotency key depends on both.
    let consumer = DB::hold_consumer(connection, asked.consumer, asked.key_definition);
    let Some(consumer) = within(DB::STATEMENT_TIMEOUT, consumer).await.map_err(failed)? else {
        transaction.rollback().await.map_err(failed)?;
        return Ok(None);
    };
    let held = within(DB::STATEMENT_TIMEOUT, DB::hold_lease(connection, &effect, consumer, asked));
    let (open, under_way, confirmed, token, age, idempotency_key) = held.await.map_err(failed)?;
    let age = Duration::from_secs(age.and_then(|seconds| seconds.try_into().ok()).unwrap_or(0));
    let calls = CallHistory { open: open.unsigned_abs(), under_way, confirmed, age };
    // The previous holder may have applied the message since this worker checked. The lease row is then gone and the
    // key is in the inbox.
    let is_applied = if open == 0 && !confirmed {
        within(DB::STATEMENT_TIMEOUT, DB::is_committed(connection, consumer, asked.key)).await
    } else {
        // Waiting for the holder's claim would deadlock, because it then deletes the lease row.
        let stamped = DB::stamped_at(connection, consumer, asked.key);
        within(DB::STATEMENT_TIMEOUT, stamped).await.map(|at| at.is_some())
    };
    if is_applied.map_err(failed)? {
        transaction.rollback().await.map_err(failed)?;
        return Ok(None);
    }
    // An operator's decision covers only the calls made before it.
    let decided = match asked.letter {
        Some(letter) => within(DB::STATEMENT_TIMEOUT, DB::is_decided(connection, &effect, letter))
            .await
            .map_err(failed)?,
        None => false,
    };
    let calling = calls.evaluate(asked.on_unknown, decided);
    let token = match calling {
        CallDecision::Wait | CallDecision::Park => None,
        CallDecision::Skip => Some(token),
        CallDecision::Make => {
            let begin = DB::begin_call(connection, &effect, milliseconds(asked.span));
            Some(within(DB::STATEMENT_TIMEOUT, begin).await.map_err(failed)?)
        }
    };
    transaction.commit().await?;
    Ok(Some(CallLeaseResult {
        idempotency_key,
        calling,
        lease: token.map(|token| Lease { effect, token }),
        open: calls.open,
    }))
}

/// Extends a lease to `span` from now. Returns whether it is still held.
///
/// # Errors
/// `Environment`.
pub async fn renew<DB: Store>(pool: &Pool<DB>, lease: Lease, span: Duration) -> Result<bool, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::renew_lease(&mut connection, lease, milliseconds(span)))
        .await
        .map_err(|error| Failure::environment("renewing a lease", error))
}

/// Releases a lease. The call stays open if `may_have_acted` is set.
///
/// # Errors
/// `Environment`. The lease then expires on its own.
pub async fn let_go<DB: Store>(pool: &Pool<DB>, lease: Lease, may_have_acted: bool) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::end_call(&mut connection, lease, may_have_acted))
        .await
        .map_err(|error| Failure::environment("releasing a lease", error))
}

/// Records that no earlier call took effect.
///
/// # Errors
/// `Environment`.
pub async fn clear<DB: Store>(pool: &Pool<DB>, lease: Lease) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::clear_calls(&mut connection, lease))
        .await
        .map_err(|error| Failure::environment("clearing calls", error))
}

/// Deletes the lease of an applied message.
///
/// # Errors
/// `Environment`.
pub async fn finish<DB: Store>(pool: &Pool<DB>, lease: Lease) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::finish_call(&mut connection, lease))
        .await
        .map_err(|error| Failure::environment("releasing a lease", error))?;
    Ok(())
}

/// Records that the call with this idempotency key took effect. Returns whether such a call is open.
///
/// A provider's webhook may report success before the calling process learns of it. If that process crashed, the
/// message is then applied without another call and without the statements that its handler would have recorded.
/// Perform those writes in the code that confirms the call.
///
/// ```no_run
/// # async fn f(pool: &sqlx::PgPool, event: &serde_json::Value) -> Result<(), handstamp::Failure> {
/// if let Some(key) = event["data"]["object"]["metadata"]["idempotency_key"].as_str() {
///     handstamp::confirm_call(pool, key).await?;
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
/// `Environment`. Retry the confirmation.
pub async fn confirm_call<DB: Store>(pool: &Pool<DB>, idempotency_key: &str) -> Result<bool, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::confirm_call(&mut connection, &effect(idempotency_key)))
        .await
        .map_err(|error| Failure::environment("confirming a call", error))
}

/// Returns up to 100 open calls whose lease has ended, oldest first. Omits calls whose dead letters were dropped.
///
/// # Errors
/// `Environment`.
pub async fn abandoned<DB: Store>(pool: &Pool<DB>) -> Result<Vec<AbandonedCall>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::abandoned_calls(&mut connection))
        .await
        .map_err(|error| Failure::environment("reading leases", error))
}

fn milliseconds(span: Duration) -> i64 {
    i64::try_from(span.as_millis()).unwrap_or(i64::MAX)
}

/// The SQL for leases.
pub trait LeaseStore: Database {
    /// Locks a lease row until the transaction ends, creating it if necessary, and returns it.
    fn hold_lease(
        connection: &mut Self::Connection,
        effect: &[u8],
        consumer: ConsumerId,
        asked: &CallLeaseRequest<'_>,
    ) -> impl Future<Output = sqlx::Result<LeaseRow>> + Send;

    /// Returns whether an operator requested this dead letter's replay after the last call for this effect.
    fn is_decided(
        connection: &mut Self::Connection,
        effect: &[u8],
        letter: i64,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Records the start of a call and returns the new token.
    fn begin_call(
        connection: &mut Self::Connection,
        effect: &[u8],
        milliseconds: i64,
    ) -> impl Future<Output = sqlx::Result<i64>> + Send;

    /// Extends a lease to `milliseconds` from now. Returns whether it is still held.
    fn renew_lease(
        connection: &mut Self::Connection,
        lease: Lease,
        milliseconds: i64,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Makes this lease's call the only open one.
    fn clear_calls(
        connection: &mut Self::Connection,
        lease: Lease,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Releases a lease before it expires.
    fn end_call(
        connection: &mut Self::Connection,
        lease: Lease,
        may_have_acted: bool,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Deletes the lease of an applied message. Returns `false` if another worker has taken it.
    fn finish_call(
        connection: &mut Self::Connection,
        lease: Lease,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Records that a call took effect. Returns whether its lease row exists.
    fn confirm_call(
        connection: &mut Self::Connection,
        effect: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns the oldest open calls whose lease has ended and whose dead letters were not dropped.
    fn abandoned_calls(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<AbandonedCall>>> + Send;

    /// Returns whether a consumer has calls that are running or may have taken effect.
    fn has_open_calls(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns the first of these dead letters that has a call in progress.
    fn called_now(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<Option<i64>>> + Send;

    /// Marks the calls of these dead letters as dropped.
    fn drop_calls(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
