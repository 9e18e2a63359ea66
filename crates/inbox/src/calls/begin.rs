//! Decides whether a call may begin, and records that it does.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::{HASHED, Lease, effect, milliseconds, rate_limits};
use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, sql};
use crate::failure::{CancelCause, Failure};
use crate::keys;
use crate::transaction::claim::UnitWait;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::transitions;
use handstamp_flow::waiting::UnitLocks;
use handstamp_flow::{CallDecision, CallHistory, OnUnknown, RateDecision, RateLimit};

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
    pub duration: Duration,
    /// The policy to apply if an earlier call's outcome is unknown.
    pub on_unknown: OnUnknown,
    /// The id of the waiting row being replayed.
    pub letter: Option<i64>,
    /// The units that the call must have to itself, or must not share with a retry.
    pub units: UnitLocks,
    pub rate_limit: Option<RateLimit>,
    /// Set once the batch has been cancelled.
    pub is_cancelled: Option<&'a AtomicBool>,
}

/// The result of a lease request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallLeaseResult {
    /// The key for the provider: the one that any open call has used.
    pub idempotency_key: String,
    /// The action that the worker must take.
    pub decision: CallDecision,
    /// The lease, if the decision is to make or skip the call.
    pub lease: Option<Lease>,
    /// The number of earlier calls that may have taken effect.
    pub open: u32,
    /// Whether it must wait because another message of its unit is being called.
    pub is_unit_busy: bool,
    /// The rate limit's answer, if nothing else kept the call from starting.
    pub rate: Option<RateDecision>,
    /// A lower bound on when the lease began.
    pub since: Instant,
}

/// A locked lease row.
struct LockedLease {
    consumer: ConsumerId,
    calls: CallHistory,
    /// The last fencing token.
    token: i64,
    /// The key for the provider.
    idempotency_key: String,
}

impl FromRow for LockedLease {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let age = row.at::<Option<i64>>(4)?.and_then(|seconds| seconds.try_into().ok()).unwrap_or(0);
        let calls = CallHistory {
            open: row.at::<i32>(0)?.unsigned_abs(),
            in_progress: row.at(1)?,
            confirmed: row.at(2)?,
            age: Duration::from_secs(age),
        };
        Ok(Self { consumer: ConsumerId(row.at(6)?), calls, token: row.at(3)?, idempotency_key: row.at(5)? })
    }
}

/// Replaces a key that is longer than Stripe's limit by its hash.
fn provider_key(key: &str) -> String {
    if key.len() <= 255 { key.to_owned() } else { format!("{HASHED}{}", hex::encode(effect(key))) }
}

/// Requests the lease for a call. Returns `None` if the message has since been applied, or the consumer's name or key
/// definition has changed.
///
/// # Errors
/// `Environment`, `CommitUnknown` or `Cancelled`. Nothing was called.
pub async fn take<DB: TransactionStore>(
    connections: &Connections<DB>,
    request: &CallLeaseRequest<'_>,
) -> Result<Option<CallLeaseResult>, Failure> {
    let step = "acquiring a lease";
    let failed = |error| Failure::environment(step, error);
    let effect = effect(request.idempotency_key);
    let connection = connections.acquire().await?;
    let since = Instant::now();
    let mut transaction = Transaction::begin_on(connection, connections, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    if let Some(letter) = request.letter
        && !lock_letter::<DB>(connection, letter, request.key).timed::<DB>(step).await?
    {
        return transaction.commit().await.map(|()| None);
    }
    // The upsert locks the row, and the consumer's name and key definition, on which the idempotency key depends.
    let locked = sql("
        INSERT INTO handstamp.leases AS held (effect, consumer, event_key, idempotency_key)
        SELECT $1, id, $3, $4 FROM handstamp.consumers WHERE name = $2 AND key_definition = $5 FOR SHARE
        ON CONFLICT (effect) DO UPDATE SET token = held.token
        RETURNING open_calls, coalesce(locked_until > clock_timestamp(), false), confirmed, token,
                  extract(epoch FROM clock_timestamp() - coalesce(first_called_at, called_at))::int8,
                  idempotency_key, (SELECT id FROM handstamp.consumers WHERE name = $2)")
    .sqlite(
        "INSERT INTO handstamp.leases AS held (effect, consumer, event_key, idempotency_key)
         SELECT $1, id, $3, $4 FROM handstamp.consumers WHERE name = $2 AND key_definition = $5
         ON CONFLICT (effect) DO UPDATE SET token = held.token
         RETURNING open_calls, coalesce(locked_until > {clock}, 0), confirmed, token,
                   unixepoch() - coalesce(first_called_at, called_at) / 1000, idempotency_key,
                   (SELECT id FROM handstamp.consumers WHERE name = $2)",
    )
    .bind(effect.as_slice())
    .bind(request.consumer)
    .bind(request.key)
    .bind(provider_key(request.idempotency_key))
    .bind(request.key_definition)
    .fetch_optional(connection)
    .timed::<DB>(step)
    .await?;
    let Some(LockedLease { consumer, calls, token, idempotency_key }) = locked else {
        transaction.rollback().await.map_err(failed)?;
        return Ok(None);
    };
    // The previous holder may have applied the message since this worker checked. The lease row is then gone and the
    // key is in the inbox.
    let is_applied = if calls.open == 0 && !calls.confirmed {
        keys::is_committed::<DB>(connection, consumer, request.key).timed::<DB>(step).await?
    } else {
        // Waiting for the holder's claim would deadlock, because it then deletes the lease row.
        keys::processed_at::<DB>(connection, consumer, request.key).timed::<DB>(step).await?.is_some()
    };
    if is_applied {
        transaction.rollback().await.map_err(failed)?;
        return Ok(None);
    }
    // An operator's decision covers only the calls made before it.
    let decided = match request.letter.filter(|_| calls.open > 0) {
        Some(letter) => {
            sql("
                SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d, handstamp.leases l
                               WHERE d.id = $1 AND l.effect = $2 AND d.asked_at > l.called_at)")
            .bind(letter)
            .bind(effect.as_slice())
            .fetch_one(connection)
            .timed::<DB>(step)
            .await?
        }
        None => false,
    };
    let decision = calls.evaluate(request.on_unknown, decided);
    let is_unit_busy =
        decision == CallDecision::Make && !enter_units::<DB>(connection, consumer, &effect, request).await?;
    // A call that will not start must use up neither a permit nor an operator's decision.
    if request.is_cancelled.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
        transaction.rollback().await.map_err(failed)?;
        return Err(Failure::cancelled(CancelCause::Interrupted, "the job was cancelled before its call"));
    }
    let mut rate = None;
    if let Some(limit) = request.rate_limit.filter(|_| decision == CallDecision::Make && !is_unit_busy) {
        rate = Some(rate_limits::take_permit::<DB>(connection, consumer, limit).timed::<DB>(step).await?);
    }
    let is_early = rate.is_some_and(|rate| rate.permit.is_none());
    let decision = if is_unit_busy || is_early { CallDecision::Wait } else { decision };
    let token = match decision {
        CallDecision::Wait | CallDecision::Park => None,
        CallDecision::Skip => Some(token),
        CallDecision::Make => Some(begin_call::<DB>(connection, &effect, request.duration).await?),
    };
    if is_early {
        transaction.rollback().await.map_err(failed)?;
    } else {
        transaction.commit().await?;
    }
    Ok(Some(CallLeaseResult {
        idempotency_key,
        decision,
        lease: token.map(|token| Lease { effect, token }),
        open: calls.open,
        is_unit_busy,
        rate,
        since,
    }))
}

/// Locks a call's waiting row, and returns whether it is open. An operator's drop either precedes this, or sees the call.
async fn lock_letter<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letter: i64,
    key: &[u8],
) -> sqlx::Result<bool> {
    let row: Option<(bool, Option<Vec<u8>>)> =
        sql("SELECT is_open, stored_key FROM handstamp.lock_letter($1)")
            .sqlite("SELECT closed_at IS NULL, event_key FROM handstamp.dead_letters WHERE id = $1")
            .bind(letter)
            .fetch_optional(connection)
            .await?;
    let Some((true, event_key)) = row else { return Ok(false) };
    // A drop finds the call by this key, but a job is stored under its id, whatever its handler's `key` reads.
    if event_key.as_deref() != Some(key) {
        transitions::set_event_key::<DB>(connection, letter, key).await?;
    }
    Ok(true)
}

/// How long a waiting retry keeps live calls out of its unit. It asks again within half of that.
const RESERVATION: Duration = Duration::from_secs(1);

/// Returns whether a call may begin in its units. A call outlasts any transaction, so its lease holds them.
async fn enter_units<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    effect: &[u8],
    request: &CallLeaseRequest<'_>,
) -> Result<bool, Failure> {
    let CallLeaseRequest { units, .. } = *request;
    if units.slots == 0 {
        return Ok(true);
    }
    let step = "acquiring a lease";
    if let UnitWait::TimedOut(_) =
        DB::lock_units(connection, request.consumer, units, RESERVATION / 2).timed::<DB>(step).await?
    {
        return Ok(false);
    }
    sql("
        UPDATE handstamp.leases SET units = $3, is_exclusive = $4, reserved_until = CASE WHEN $4 AND is_busy THEN {clock + $5} END
        FROM (SELECT EXISTS (SELECT 1 FROM handstamp.leases
                             WHERE consumer = $1 AND effect <> $2 AND units & $3 <> 0 AND ($4 OR is_exclusive)
                               AND (locked_until > {clock} OR NOT $4 AND reserved_until > {clock})) AS is_busy) AS others
        WHERE effect = $2 RETURNING NOT is_busy")
    .bind(consumer.0).bind(effect).bind(units.slots.cast_signed()).bind(units.is_exclusive).bind(milliseconds(RESERVATION))
    .fetch_one(connection).timed::<DB>(step).await
}

/// Records the start of a call and returns the new token.
async fn begin_call<DB: TransactionStore>(
    connection: &mut DB::Connection,
    effect: &[u8],
    duration: Duration,
) -> Result<i64, Failure> {
    // The row may have been deleted and recreated, so a counter alone could repeat a frozen worker's token.
    sql("
        UPDATE handstamp.leases
        SET token = GREATEST(token + 1, (extract(epoch FROM clock_timestamp()) * 1000000)::int8),
            open_calls = open_calls + 1, dropped = false, called_at = clock_timestamp(),
            first_called_at = CASE WHEN open_calls > 0 THEN coalesce(first_called_at, called_at) END,
            locked_until = clock_timestamp() + $2 * interval '1 ms'
        WHERE effect = $1 RETURNING token")
    .sqlite(
        "UPDATE handstamp.leases
         SET token = token + 1, open_calls = open_calls + 1, dropped = 0, called_at = {clock},
             first_called_at = CASE WHEN open_calls > 0 THEN coalesce(first_called_at, called_at) END,
             locked_until = {clock} + $2
         WHERE effect = $1 RETURNING token",
    )
    .bind(effect)
    .bind(milliseconds(duration))
    .fetch_one(connection)
    .timed::<DB>("acquiring a lease")
    .await
}
