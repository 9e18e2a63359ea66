//! Decides whether calls may begin, and records that they do. Only PostgreSQL runs handlers under a lease.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::{HASHED, Lease, effect, milliseconds, release};
use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, sql};
use crate::failure::Failure;
use crate::keys;
use crate::transaction::claim::UnitWait;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::rate_limits::{self, Permits};
use crate::waiting::{may_run, transitions};
use handstamp_flow::waiting::UnitLocks;
use handstamp_flow::{CallDecision, CallHistory, OnUnknown, RateLimit};

const STEP: &str = "acquiring a lease";

/// What all calls of a handler have in common.
#[derive(Clone, Copy, Debug)]
pub struct CallTerms<'a> {
    pub consumer: &'a str,
    /// The consumer's key definition.
    pub key_definition: &'a str,
    /// How long a lease lasts unless it is renewed.
    pub duration: Duration,
    /// The policy to apply if an earlier call's outcome is unknown.
    pub on_unknown: OnUnknown,
    pub rate_limit: Option<RateLimit>,
}

/// A request for one call's lease.
#[derive(Debug, Default)]
pub struct CallLeaseRequest {
    /// The key of its message, as the inbox stores it.
    pub key: Vec<u8>,
    /// `consumer:key`, from which the key for the provider derives.
    pub idempotency_key: String,
    /// The id of its waiting row.
    pub row: Option<i64>,
    /// That row's `replays` when it was read, if an operator can correct it.
    pub revision: Option<i32>,
    /// Its tenant, if that has a rate limit.
    pub tenant: Option<(Vec<u8>, RateLimit)>,
    /// The units that the call must have to itself, or must not share with a retry.
    pub units: UnitLocks,
    /// Set once the call may not start, because its worker is stopping or its batch has been cancelled.
    pub is_cancelled: Arc<AtomicBool>,
    /// The token that [`take`] wrote for it, whether or not that committed. 0 until then.
    pub token: AtomicI64,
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
    /// Whether one of those is known to have succeeded.
    pub has_succeeded: bool,
    /// Whether an operator has requested the replay since the last of those.
    pub is_requested: bool,
    /// Whether it must wait because another message of its unit is being called.
    pub is_unit_busy: bool,
    /// The answers of the rate limits, if nothing else kept the call from starting.
    pub permits: Permits,
    /// A lower bound on when the lease began.
    pub since: Instant,
}

/// A locked lease row.
struct LockedLease {
    effect: Vec<u8>,
    consumer: ConsumerId,
    calls: CallHistory,
    has_succeeded: bool,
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
        Ok(Self {
            effect: row.at(7)?,
            consumer: ConsumerId(row.at(6)?),
            calls,
            has_succeeded: row.at(8)?,
            token: row.at(3)?,
            idempotency_key: row.at(5)?,
        })
    }
}

/// Replaces a key that is longer than Stripe's limit by its hash.
pub(super) fn provider_key(key: &str) -> String {
    if key.len() <= 255 { key.to_owned() } else { format!("{HASHED}{}", hex::encode(effect(key))) }
}

/// Requests the leases of calls in one transaction. A call's result is `None` if its message has since been applied, dropped or
/// cancelled, or the consumer's name or key definition has changed.
///
/// # Errors
/// `Environment`, also if two requests have one key, or `CommitUnknown`. The caller must then [`retract`] each request.
pub async fn take<DB: TransactionStore>(
    connections: &Connections<DB>,
    terms: &CallTerms<'_>,
    requests: &[Arc<CallLeaseRequest>],
) -> Result<Vec<Option<CallLeaseResult>>, Failure> {
    let connection = connections.acquire().await?;
    // Hundreds may be waiting when a worker stops.
    if requests.iter().all(|request| request.is_cancelled.load(Ordering::Relaxed)) {
        connections.give_back(connection);
        return Ok(vec![None; requests.len()]);
    }
    let since = Instant::now();
    let mut transaction = Transaction::begin_on(connection, connections, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let wanted = lock_rows::<DB>(connection, requests).timed::<DB>(STEP).await?;
    let locked =
        lock_leases::<DB>(connection, terms, wanted.iter().map(|index| &*requests[*index]).collect()).await?;
    // The previous holder may have applied the message since this worker checked. The lease row is then gone and the key is in
    // the inbox. While the row has a call, waiting for its holder's claim would deadlock, because that then deletes the row.
    let lookups = wanted.iter().zip(&locked).map(|(index, LockedLease { calls, .. })| {
        (&*requests[*index].key, calls.open == 0 && !calls.confirmed)
    });
    let applied = match locked.first() {
        Some(first) => {
            keys::are_committed::<DB>(connection, first.consumer, lookups.collect()).timed::<DB>(STEP).await?
        }
        None => Vec::new(),
    };
    let (mut results, mut begun, mut unused) = (vec![None; requests.len()], HashMap::new(), Vec::new());
    for ((&index, locked), is_applied) in wanted.iter().zip(&locked).zip(applied) {
        if !is_applied {
            results[index] = decide::<DB>(connection, terms, &requests[index], locked, since).await?;
        }
        match &results[index] {
            Some(CallLeaseResult { decision: CallDecision::Make, .. }) => {
                begun.insert(&*locked.effect, index);
            }
            Some(result) if !result.permits.are_refused() => {}
            _ => unused.push(&*locked.effect),
        }
    }
    if unused.len() == locked.len() {
        return transaction
            .rollback()
            .await
            .map(|()| results)
            .map_err(|error| Failure::environment(STEP, error));
    }
    for (effect, token) in
        record::<DB>(connection, begun.keys().copied().collect(), unused, terms.duration).await?
    {
        let index = begun[&*effect];
        requests[index].token.store(token, Ordering::Relaxed);
        if let Some(CallLeaseResult { lease: Some(lease), .. }) = &mut results[index] {
            lease.token = token;
        }
    }
    transaction.commit().await.map(|()| results)
}

/// Undoes what [`take`] may have recorded for a call that will not start.
pub async fn retract<DB: TransactionStore>(
    connections: &Connections<DB>,
    terms: &CallTerms<'_>,
    request: &CallLeaseRequest,
) -> Result<(), Failure> {
    let token = request.token.load(Ordering::Relaxed);
    if token == 0 {
        return Ok(());
    }
    // The server may still be running an unanswered COMMIT, and only an insert waits for its new row.
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    lock_leases::<DB>(transaction.connection(), terms, vec![request]).await?;
    transaction.rollback().await.map_err(|error| Failure::environment(STEP, error))?;
    release(connections, Lease { effect: effect(&request.idempotency_key), token }, false).await?;
    request.token.store(0, Ordering::Relaxed);
    Ok(())
}

/// Locks the calls' waiting rows, and returns the indexes of the requests that have no closed or corrected one. An operator's
/// drop or correction either precedes this, or sees the call.
async fn lock_rows<DB: TransactionStore>(
    connection: &mut DB::Connection,
    requests: &[Arc<CallLeaseRequest>],
) -> sqlx::Result<Vec<usize>> {
    let mut ids: Vec<_> = requests.iter().filter_map(|request| request.row).collect();
    ids.sort_unstable();
    let mut keys: HashMap<i64, Option<Vec<u8>>> = HashMap::new();
    if !ids.is_empty() {
        let lock = sql(
            "SELECT id, stored_key FROM unnest($1::int8[]) AS id, handstamp.lock_letter(id) WHERE is_open",
        );
        keys = lock.bind_list(ids).fetch_all(connection).await?.into_iter().collect();
    }
    let mut wanted = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        if let Some(id) = request.row {
            let Some(key) = keys.get(&id) else { continue };
            if !may_run::has_revision::<DB>(connection, id, request.revision).await? {
                continue;
            }
            // A drop finds the call by this key, but a job is stored under its id, whatever its handler's `key` reads.
            if key.as_ref() != Some(&request.key) {
                transitions::set_event_key::<DB>(connection, id, &request.key).await?;
            }
        }
        wanted.push(index);
    }
    Ok(wanted)
}

/// Creates or locks each request's lease row. Also locks the consumer's name and key definition, on which idempotency keys
/// depend, and returns no rows if they have changed.
///
/// The microsecond of a consumer's registration tells its keys from those of another database.
async fn lock_leases<DB: TransactionStore>(
    connection: &mut DB::Connection,
    terms: &CallTerms<'_>,
    requests: Vec<&CallLeaseRequest>,
) -> Result<Vec<LockedLease>, Failure> {
    let effects: Vec<_> = requests.iter().map(|request| effect(&request.idempotency_key).to_vec()).collect();
    // The settings keep the next statements from caching a scan while their tables are still small.
    let locked: Vec<LockedLease> = sql("
        INSERT INTO handstamp.leases AS held (effect, consumer, event_key, idempotency_key)
        SELECT effect, id, key, prefix || CASE WHEN octet_length(prefix || provider_key) <= 255 THEN provider_key
                                               ELSE 'sha256=' || encode(effect, 'hex') END
        FROM (SELECT id, CASE WHEN has_call_prefix THEN 'db=' || to_hex({micros registered_at}) || ':' ELSE '' END AS prefix
              FROM handstamp.consumers WHERE name = $1 AND key_definition = $2 FOR SHARE) AS consumer,
             unnest($3::bytea[], $4::bytea[], $5::text[]) AS asked (effect, key, provider_key)
        ORDER BY effect
        ON CONFLICT (effect) DO UPDATE SET token = held.token
        RETURNING open_calls, coalesce(locked_until > clock_timestamp(), false), confirmed, token,
                  extract(epoch FROM clock_timestamp() - coalesce(first_called_at, called_at))::int8,
                  idempotency_key, (SELECT id FROM handstamp.consumers WHERE name = $1), effect, succeeded,
                  (SELECT set_config('enable_seqscan', 'off', true) || set_config('jit', 'off', true))")
    .bind(terms.consumer)
    .bind(terms.key_definition)
    .bind_list(&effects)
    .bind_list(requests.iter().map(|request| &*request.key).collect::<Vec<_>>())
    .bind_list(requests.iter().map(|request| provider_key(&request.idempotency_key)).collect::<Vec<_>>())
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await?;
    let mut locked: HashMap<_, _> = locked.into_iter().map(|lease| (lease.effect.clone(), lease)).collect();
    Ok(effects.iter().map_while(|effect| locked.remove(effect)).collect())
}

/// Decides on one call, and takes its units and its permit. Returns `None` if it was cancelled.
async fn decide<DB: TransactionStore>(
    connection: &mut DB::Connection,
    terms: &CallTerms<'_>,
    request: &CallLeaseRequest,
    locked: &LockedLease,
    since: Instant,
) -> Result<Option<CallLeaseResult>, Failure> {
    let &LockedLease { consumer, calls, token, .. } = locked;
    // An operator's decision covers only the calls made before it.
    let is_requested = calls.open > 0
        && sql("
            SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d, handstamp.leases l
                           WHERE d.id = $1 AND l.effect = $2 AND d.asked_at > l.called_at)")
        .bind(request.row)
        .bind(&*locked.effect)
        .fetch_one(connection)
        .timed::<DB>(STEP)
        .await?;
    let decision = calls.evaluate(terms.on_unknown, is_requested);
    let is_unit_busy = decision == CallDecision::Make
        && !enter_units::<DB>(connection, terms, locked, request.units).await?;
    // A call that will not start must use up neither a permit nor an operator's decision.
    if request.is_cancelled.load(Ordering::Relaxed) {
        return Ok(None);
    }
    let mut permits = Permits::default();
    if decision == CallDecision::Make && !is_unit_busy {
        let tenant = request.tenant.as_ref().map(|(name, limit)| (&name[..], *limit));
        permits = rate_limits::take_permits::<DB>(connection, consumer, terms.rate_limit, tenant)
            .timed::<DB>(STEP)
            .await?;
    }
    let decision = if is_unit_busy || permits.are_refused() { CallDecision::Wait } else { decision };
    let lease = Lease { effect: effect(&request.idempotency_key), token };
    Ok(Some(CallLeaseResult {
        idempotency_key: locked.idempotency_key.clone(),
        decision,
        lease: matches!(decision, CallDecision::Make | CallDecision::Skip).then_some(lease),
        open: calls.open,
        has_succeeded: locked.has_succeeded,
        is_requested,
        is_unit_busy,
        permits,
        since,
    }))
}

/// How long a waiting retry keeps live calls out of its unit. It asks again within half of that.
const RESERVATION: Duration = Duration::from_secs(1);

/// Returns whether a call may begin in its units. A call outlasts any transaction, so its lease holds them.
async fn enter_units<DB: TransactionStore>(
    connection: &mut DB::Connection,
    terms: &CallTerms<'_>,
    locked: &LockedLease,
    units: UnitLocks,
) -> Result<bool, Failure> {
    if units.slots == 0 {
        return Ok(true);
    }
    if let UnitWait::TimedOut(_) =
        DB::lock_units(connection, terms.consumer, units, RESERVATION / 2).timed::<DB>(STEP).await?
    {
        return Ok(false);
    }
    sql("
        UPDATE handstamp.leases
        SET units = $3, is_exclusive = $4, reserved_until = CASE WHEN $4 AND is_busy THEN {clock + $5} END
        FROM (SELECT EXISTS (SELECT 1 FROM handstamp.leases
                             WHERE consumer = $1 AND effect <> $2 AND units & $3 <> 0
                               AND ($4 OR is_exclusive)
                               AND (locked_until > {clock}
                                    OR NOT $4 AND reserved_until > {clock})) AS is_busy) AS others
        WHERE effect = $2 RETURNING NOT is_busy")
    .bind(locked.consumer.0)
    .bind(&*locked.effect)
    .bind(units.slots.cast_signed())
    .bind(units.is_exclusive)
    .bind(milliseconds(RESERVATION))
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await
}

/// Records the start of the `begun` calls, and returns their new tokens. Deletes the `unused` rows that record no call.
async fn record<DB: TransactionStore>(
    connection: &mut DB::Connection,
    begun: Vec<&[u8]>,
    unused: Vec<&[u8]>,
    duration: Duration,
) -> Result<Vec<(Vec<u8>, i64)>, Failure> {
    // The row may have been deleted and recreated, so a counter alone could repeat a frozen worker's token.
    sql("
        WITH unused AS (DELETE FROM handstamp.leases WHERE effect = ANY ($2) AND open_calls = 0 AND NOT confirmed)
        UPDATE handstamp.leases
        SET token = GREATEST(token + 1, {micros {clock}}), open_calls = open_calls + 1, dropped = false, called_at = {clock},
            first_called_at = CASE WHEN open_calls > 0 THEN coalesce(first_called_at, called_at) END,
            locked_until = {clock + $3}
        WHERE effect = ANY ($1) RETURNING effect, token")
    .bind_list(begun)
    .bind_list(unused)
    .bind(milliseconds(duration))
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await
}
