//! Leases for external calls. While a worker holds a message's lease, no other process makes its call.
//!
//! The lease row is committed before the call and deleted in the transaction that applies the message. A call is *open*
//! while it is running or may have taken effect. All times use the database's clock.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::Pool;
use tokio::time::Instant;

use super::claim::UnitWait;
use super::consumers::ConsumerId;
use super::dialect::Dialect;
use super::sql::{FromRow, Row, Timed as _, sql};
use super::transaction::{HOUSEKEEPING, Transaction, acquire};
use super::{Connections, Store, keys, rate_limits, transitions};
use crate::failure::{CancelCause, Failure};
use handstamp_flow::waiting::UnitLocks;
use handstamp_flow::{CallDecision, CallHistory, OnUnknown, RateDecision, RateLimit};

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
    pub duration: Duration,
    /// The policy to apply if an earlier call's outcome is unknown.
    pub on_unknown: OnUnknown,
    /// The id of the dead letter being replayed.
    pub letter: Option<i64>,
    /// The units that the call must have to itself, or must not share with a retry.
    pub units: UnitLocks,
    pub rate_limit: Option<RateLimit>,
    /// Set once the job has been cancelled.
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

impl FromRow for AbandonedCall {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { consumer: row.at(0)?, idempotency_key: row.at(1)?, called_at: row.at(2)? })
    }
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

/// The prefix of an idempotency key that was replaced by its hash. No consumer name contains `=`.
const HASHED: &str = "sha256=";

/// Returns the id of a lease, which is the same for a key and for its hashed form.
fn effect(idempotency_key: &str) -> [u8; 32] {
    let hash = idempotency_key.strip_prefix(HASHED).and_then(|hash| hex::FromHex::from_hex(hash).ok());
    hash.unwrap_or_else(|| Sha256::digest(idempotency_key).into())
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
pub async fn take<DB: Store>(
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
        DB::is_committed(connection, consumer, request.key).timed::<DB>(step).await?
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
    // A call that will not start must use up neither a turn nor an operator's decision.
    if request.is_cancelled.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
        transaction.rollback().await.map_err(failed)?;
        return Err(Failure::cancelled(CancelCause::Interrupted, "the job was cancelled before its call"));
    }
    let mut rate = None;
    if let Some(limit) = request.rate_limit.filter(|_| decision == CallDecision::Make && !is_unit_busy) {
        rate = Some(rate_limits::take_turn::<DB>(connection, consumer, limit).timed::<DB>(step).await?);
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

/// Locks a call's dead letter, and returns whether it is open. An operator's drop either precedes this, or sees the call.
async fn lock_letter<DB: Store>(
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
async fn enter_units<DB: Store>(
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

/// Frees the units of a call that has ended, while its lease runs on.
pub(crate) async fn leave_units<DB: Store>(
    connections: &Connections<DB>,
    lease: Lease,
) -> Result<(), Failure> {
    update(connections, lease, &["UPDATE handstamp.leases SET units = NULL WHERE effect = $1 AND token = $2"])
        .await
}

/// Runs statements whose parameters are a lease's id and token. They must be safe to repeat.
async fn update<DB: Store>(
    connections: &Connections<DB>,
    lease: Lease,
    statements: &[&'static str],
) -> Result<(), Failure> {
    let run = |connections: Connections<DB>| async move {
        let mut connection = connections.acquire().await?;
        for statement in statements {
            let statement = sql(statement).bind(lease.effect.as_slice()).bind(lease.token);
            if let Err(failure) = statement.execute(&mut **connection).timed::<DB>("releasing a lease").await
            {
                connections.uncached().give_back(connection);
                return Err(failure);
            }
        }
        connections.give_back(connection);
        Ok(())
    };
    // A call that stays open although it failed would need an operator.
    if run(connections.clone()).await.is_ok() { Ok(()) } else { run(connections.uncached()).await }
}

/// Records the start of a call and returns the new token.
async fn begin_call<DB: Store>(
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

/// Extends leases to `duration` from now. Returns for each whether it is still held, or `None` if its row is locked: one
/// transaction must not delay the other renewals.
///
/// # Errors
/// `Environment`.
pub async fn renew<DB: Store>(
    pool: &Pool<DB>,
    leases: &[Lease],
    duration: Duration,
) -> Result<Vec<Option<bool>>, Failure> {
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    let held: Result<Vec<(Vec<u8>, i64, bool)>, _> = sql("
        WITH asked AS (
            SELECT decode(effect, 'hex') AS effect, token FROM unnest($1::text[], $2::int8[]) AS asked (effect, token)
        ), renewed AS (
            UPDATE handstamp.leases SET locked_until = {clock + $3}
            WHERE effect = ANY (ARRAY(SELECT effect FROM handstamp.leases l JOIN asked USING (effect, token)
                                      WHERE locked_until IS NOT NULL FOR UPDATE OF l SKIP LOCKED))
            RETURNING effect
        )
        SELECT effect, token, effect IN (SELECT effect FROM renewed) FROM handstamp.leases JOIN asked USING (effect, token)
        WHERE locked_until IS NOT NULL")
    .sqlite(
        "UPDATE handstamp.leases SET locked_until = {clock + $3}
         WHERE (lower(hex(effect)), token) IN (SELECT value, $2 ->> key FROM json_each($1)) AND locked_until IS NOT NULL
         RETURNING effect, token, true",
    )
    .bind_list(leases.iter().map(|lease| hex::encode(lease.effect)).collect::<Vec<_>>())
    .bind_list(leases.iter().map(|lease| lease.token).collect::<Vec<_>>())
    .bind(milliseconds(duration))
    .fetch_all(&mut **connection)
    .timed::<DB>("renewing a lease")
    .await;
    // A connection that has gone silent would keep its place in the pool if it were only dropped.
    connections.give_back(connection);
    let held = held?;
    let held: HashMap<_, _> =
        held.iter().map(|(effect, token, is_renewed)| ((&effect[..], *token), *is_renewed)).collect();
    let result = |lease: &Lease| match held.get(&(&lease.effect[..], lease.token)) {
        Some(is_renewed) => is_renewed.then_some(true),
        None => Some(false),
    };
    Ok(leases.iter().map(result).collect())
}

/// Releases a lease. The call stays open if `may_have_acted` is set.
///
/// # Errors
/// `Environment`. The lease then expires on its own.
pub async fn release<DB: Store>(
    connections: &Connections<DB>,
    lease: Lease,
    may_have_acted: bool,
) -> Result<(), Failure> {
    let release = if may_have_acted {
        "UPDATE handstamp.leases SET locked_until = NULL WHERE effect = $1 AND token = $2"
    } else {
        "UPDATE handstamp.leases SET locked_until = NULL, open_calls = open_calls - 1
         WHERE effect = $1 AND token = $2 AND locked_until IS NOT NULL"
    };
    // Delete the row if it has no open or confirmed call, unless another worker has since taken the lease.
    let delete =
        "DELETE FROM handstamp.leases WHERE effect = $1 AND token = $2 AND open_calls = 0 AND NOT confirmed";
    update(connections, lease, &[release, delete]).await
}

/// Records that no earlier call took effect.
///
/// # Errors
/// `Environment`.
pub async fn clear<DB: Store>(connections: &Connections<DB>, lease: Lease) -> Result<(), Failure> {
    update(
        connections,
        lease,
        &["UPDATE handstamp.leases SET open_calls = 1 WHERE effect = $1 AND token = $2"],
    )
    .await
}

/// Deletes the lease of a message that another transaction has applied.
///
/// # Errors
/// `Environment`.
pub async fn finish<DB: Store>(connections: &Connections<DB>, lease: Lease) -> Result<(), Failure> {
    update(connections, lease, &[DELETE]).await
}

const DELETE: &str = "DELETE FROM handstamp.leases WHERE effect = $1 AND token = $2";

/// Deletes a lease. Returns `false` if another worker has taken it.
pub(crate) async fn delete<DB: Store>(
    connection: &mut DB::Connection,
    lease: Lease,
) -> Result<bool, Failure> {
    let deleted = sql(DELETE)
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .execute(connection)
        .timed::<DB>("releasing a lease")
        .await?;
    Ok(deleted == 1)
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
    let confirmed = sql("UPDATE handstamp.leases SET confirmed = true WHERE effect = $1")
        .bind(effect(idempotency_key).as_slice())
        .execute(&mut *acquire(pool).await?)
        .timed::<DB>("confirming a call")
        .await?;
    Ok(confirmed == 1)
}

/// Returns up to 100 open calls whose lease has ended, oldest first. Omits calls whose dead letters were dropped.
///
/// # Errors
/// `Environment`.
pub async fn abandoned<DB: Store>(pool: &Pool<DB>) -> Result<Vec<AbandonedCall>, Failure> {
    sql("
        SELECT c.name, l.idempotency_key, extract(epoch FROM l.called_at)::int8
        FROM handstamp.leases l JOIN handstamp.consumers c ON c.id = l.consumer
        WHERE l.open_calls > 0 AND NOT l.dropped AND coalesce(l.locked_until <= clock_timestamp(), true)
        ORDER BY l.called_at LIMIT 100")
    .sqlite(
        "SELECT c.name, l.idempotency_key, l.called_at / 1000
         FROM handstamp.leases l JOIN handstamp.consumers c ON c.id = l.consumer
         WHERE l.open_calls > 0 AND NOT l.dropped
           AND coalesce(l.locked_until <= {clock}, 1)
         ORDER BY l.called_at LIMIT 100",
    )
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading leases")
    .await
}

/// Returns whether a consumer has calls that are running or may have taken effect.
pub(crate) async fn has_open_calls<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<bool, Failure> {
    sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.leases
                       WHERE consumer = $1 AND open_calls > 0 AND NOT dropped)")
    .bind(consumer.0)
    .fetch_one(connection)
    .timed::<DB>("reading leases")
    .await
}

/// Selects among the calls that may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenCalls {
    All,
    InProgress,
}

/// Returns those of these dead letters that have such a call.
pub(crate) async fn with_calls<DB: Store>(
    connection: &mut DB::Connection,
    letters: &[i64],
    calls: OpenCalls,
) -> Result<Vec<i64>, Failure> {
    // With a join, SQLite would read every lease for each dead letter.
    sql("
        SELECT id FROM handstamp.dead_letters
        WHERE id {in $1} AND (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.leases
                                                       WHERE open_calls > 0 AND ($2 OR locked_until > {clock}))
        ORDER BY id")
    .bind_list(letters)
    .bind(calls == OpenCalls::All)
    .fetch_all(connection)
    .timed::<DB>("reading leases")
    .await
}

/// Marks the calls of these dead letters as dropped.
pub(crate) async fn drop_calls<DB: Store>(
    connection: &mut DB::Connection,
    letters: &[i64],
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.leases SET dropped = true
        WHERE (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.dead_letters WHERE id {in $1})")
    .bind_list(letters)
    .execute(connection)
    .timed::<DB>("resolving the external calls of dead letters")
    .await
    .map(drop)
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
