//! Leases for external calls, which `apply/leased` makes. A call is *open* while it runs or may have taken effect.
//!
//! # Invariants
//!
//! 1. **The lease row commits before the call.** No rollback undoes a call, so a crash must leave a record of it. Checked by
//!    `c29_a_crashed_call_is_retried_with_its_key_after_the_lease`.
//! 2. **Only the lease's holder calls**, or two workers would both act. Leases use the database's clock, and a worker that
//!    cannot renew one cancels its call. `c29_a_failed_renewal_cancels_the_call_before_a_takeover` checks the cancellation.
//! 3. **The transaction that applies the message deletes the row, and needs its token.** That fences a former holder. Checked
//!    by `c29_a_worker_that_lost_the_lease_writes_nothing`.
//! 4. **[`take`] looks up the key after it locks the row**, because the previous holder may just have applied the message.
//!    Exercised by `a_message_applied_after_its_check_causes_no_call`.
//! 5. **An open call is repeated only if the handler's options or an operator allow it**, because it could act twice. Checked
//!    by `c29_an_unknown_outcome_without_a_key_needs_an_operator`.
//! 6. **A worker retracts a call that it has recorded but will not start**, or its outcome would count as unknown. Checked by
//!    `a_lost_commit_repeats_no_call_and_leaves_none_unknown`. A worker that dies between the two cannot.
//!
//! The tests are in `leases.rs` and `call_groups.rs` of `tests/suites/transaction/postgres`.

mod begin;
mod doubt;
mod open;
mod verdict;

use std::collections::HashMap;
use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::Pool;

pub use self::begin::{CallLeaseRequest, CallLeaseResult, CallTerms, retract, take};
pub(crate) use self::doubt::{doubt_of_new_row, jobs_in_doubt};
pub use self::doubt::{doubt_of_row, rows_calling, rows_in_doubt, without_doubt};
pub(crate) use self::open::confirm;
pub use self::open::{AbandonedCall, abandoned};
pub(crate) use self::open::{OpenCalls, drop_calls, has_open_calls, rename_calls, with_calls};
pub use self::verdict::Verdict;
pub(crate) use self::verdict::{objection, settle};
use crate::db::{Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::{Connections, TransactionStore};

/// The lease on one external call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The SHA-256 of the idempotency key.
    pub effect: [u8; 32],
    /// The holder's fencing token, which is higher than that of any earlier holder of the row.
    pub token: i64,
}

/// The prefix of an idempotency key that was replaced by its hash. No consumer name contains `=`.
const HASHED: &str = "sha256=";

/// Splits off the prefix `db=…:`, which tells a consumer from those of other databases.
fn split_prefix(idempotency_key: &str) -> (&str, &str) {
    let end = idempotency_key.find(':').filter(|_| idempotency_key.starts_with("db="));
    idempotency_key.split_at(end.map_or(0, |end| end + 1))
}

/// Returns the id of a lease, which is the same for a key and for its hashed form.
fn effect(idempotency_key: &str) -> [u8; 32] {
    let hash = idempotency_key.strip_prefix(HASHED).and_then(|hash| hex::FromHex::from_hex(hash).ok());
    hash.unwrap_or_else(|| Sha256::digest(idempotency_key).into())
}

/// Frees the units of a call that has ended, while its lease runs on.
pub(crate) async fn leave_units<DB: TransactionStore>(
    connections: &Connections<DB>,
    lease: Lease,
) -> Result<(), Failure> {
    update(connections, lease, &["UPDATE handstamp.leases SET units = NULL WHERE effect = $1 AND token = $2"])
        .await
}

/// Runs statements whose parameters are a lease's id and token. They must be safe to repeat.
async fn update<DB: TransactionStore>(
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

/// Extends leases to `duration` from now. Returns for each whether it is still held, or `None` if its row is locked: one
/// transaction must not delay the other renewals.
pub async fn renew<DB: TransactionStore>(
    pool: &Pool<DB>,
    leases: &[Lease],
    duration: Duration,
) -> Result<Vec<Option<bool>>, Failure> {
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    let held: Result<Vec<(Vec<u8>, i64, bool)>, _> = sql("
        WITH asked AS (
            SELECT * FROM unnest($1::bytea[], $2::int8[]) AS asked (effect, token)
        ), renewed AS (
            UPDATE handstamp.leases SET locked_until = {clock + $3}
            WHERE effect = ANY (ARRAY(SELECT effect FROM handstamp.leases l JOIN asked USING (effect, token)
                                      WHERE locked_until IS NOT NULL FOR UPDATE OF l SKIP LOCKED))
            RETURNING effect
        )
        SELECT effect, token, effect IN (SELECT effect FROM renewed) FROM handstamp.leases JOIN asked USING (effect, token)
        WHERE locked_until IS NOT NULL")
    .bind_list(leases.iter().map(|lease| &lease.effect[..]).collect::<Vec<_>>())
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
/// After an error, the lease expires on its own.
pub async fn release<DB: TransactionStore>(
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

/// Releases the lease of a call that has succeeded, and whose message was not applied.
pub(crate) async fn release_unrecorded<DB: TransactionStore>(
    connections: &Connections<DB>,
    lease: Lease,
) -> Result<(), Failure> {
    let release =
        "UPDATE handstamp.leases SET locked_until = NULL, succeeded = true WHERE effect = $1 AND token = $2";
    update(connections, lease, &[release]).await
}

/// Ends the lease of a waiting row's call, and leaves the call open. Only the test kit does this, while no worker runs.
pub async fn expire_lease_of_row<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.leases SET locked_until = NULL
        WHERE (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.dead_letters WHERE id = $1)")
    .bind(id)
    .execute(&mut *acquire(pool).await?)
    .timed::<DB>("releasing a lease")
    .await
    .map(drop)
}

/// Records that no earlier call took effect. One that has succeeded stays open.
pub async fn clear<DB: TransactionStore>(connections: &Connections<DB>, lease: Lease) -> Result<(), Failure> {
    update(
        connections,
        lease,
        &["UPDATE handstamp.leases SET open_calls = 1 WHERE effect = $1 AND token = $2 AND NOT succeeded"],
    )
    .await
}

/// Deletes the lease of a message that another transaction has applied.
pub async fn finish<DB: TransactionStore>(
    connections: &Connections<DB>,
    lease: Lease,
) -> Result<(), Failure> {
    update(connections, lease, &["DELETE FROM handstamp.leases WHERE effect = $1 AND token = $2"]).await
}

/// Deletes leases. Returns `false` if another worker has taken one, and the caller must then roll back.
pub(crate) async fn delete<DB: TransactionStore>(
    connection: &mut DB::Connection,
    leases: &[Lease],
) -> Result<bool, Failure> {
    // `take` locks them in this order too.
    let mut leases = leases.to_vec();
    leases.sort_unstable_by_key(|lease| lease.effect);
    sql("SELECT handstamp.end_calls($1, $2)")
        .bind_list(leases.iter().map(|lease| &lease.effect[..]).collect::<Vec<_>>())
        .bind_list(leases.iter().map(|lease| lease.token).collect::<Vec<_>>())
        .fetch_one(connection)
        .timed::<DB>("releasing a lease")
        .await
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
