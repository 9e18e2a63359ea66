//! Leases on held messages: stored and enqueued messages, and dead letters that are due for replay.
//!
//! A lease postpones the row's `replay_at`, so another worker takes over if its holder crashes. The column `taken`
//! counts such crashes, and is at least 1 while the row is leased.

use std::time::Duration;

use sqlx::Pool;

use super::successors::MAX_BYTES;
use crate::failure::Failure;
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::DeadLetter;
use crate::store::replays::{STOPPED, seconds};
use crate::store::sql::{Timed as _, sql};
use crate::store::transaction::{HOUSEKEEPING, Transaction};
use handstamp_flow::Millis;
use handstamp_flow::queue::HeldSearch;

/// The most messages that are leased whatever their size.
pub const MAX_UNMEASURED: usize = 64;

/// Which messages to lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest<'a> {
    pub consumer: ConsumerId,
    pub count: usize,
    /// How many messages that were tried before to lease besides.
    pub retries: usize,
    /// Retries that are due within a second. SQLite stores whole seconds, and would take them as due now.
    pub almost_due: &'a [i64],
    /// How many successors to read behind each message, and how many in all.
    pub successors: (usize, usize),
    /// Whether an early message is followed by the next versions of its entity.
    pub follows_versions: bool,
    pub duration: Duration,
    /// The order keys of the messages that were finished since the last request.
    pub finished: &'a [Vec<u8>],
    /// The time on the search's clock.
    pub now: Millis,
}

/// Leases due messages that have no open predecessor with their order key. Each is followed by successors that can run
/// after it. Those need no lease, because no worker can lease them until their predecessor closes.
pub async fn lease<DB: Store>(
    pool: &Pool<DB>,
    search: &mut HeldSearch,
    request: LeaseRequest<'_>,
) -> Result<Vec<Vec<DeadLetter>>, Failure> {
    let LeaseRequest { consumer, count, retries, duration, finished, now, .. } = request;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let leased = async {
        DB::prepare_search(connection).await?;
        let floor = match search.floors(!finished.is_empty()) {
            Some(floors) => crate::store::floors::of_held::<DB>(connection, consumer, floors, now).await?,
            None => 0,
        };
        if !finished.is_empty() {
            search.follow(DB::heads(connection, consumer, finished, floor).await?);
        }
        for scan in search.scans(now) {
            search.scanned(now, scan, &DB::scan_due(connection, consumer, scan, floor).await?);
        }
        let mut ids = if retries == 0 { Vec::new() } else { due_retries::<DB>(connection, request).await? };
        let mut untried = search.take(count);
        if untried.len() > MAX_UNMEASURED && payload_bytes::<DB>(connection, &untried).await? > MAX_BYTES {
            search.follow(untried.split_off(MAX_UNMEASURED));
        }
        ids.extend(untried);
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let heads = DB::lease_held(connection, consumer, &ids, seconds(duration), floor).await?;
        super::successors::read::<DB>(connection, search, heads, request).await
    };
    let leased = leased.timed::<DB>("leasing held messages").await?;
    transaction.commit().await?;
    Ok(leased)
}

async fn payload_bytes<DB: Store>(connection: &mut DB::Connection, ids: &[i64]) -> sqlx::Result<i64> {
    sql("SELECT coalesce(sum(length(payload)), 0) FROM handstamp.dead_letters WHERE id {in $1}")
        .bind_list(ids)
        .fetch_one(connection)
        .await
}

/// Returns the messages that were tried before and have been due for longest, unless their unit rests.
async fn due_retries<DB: Store>(
    connection: &mut DB::Connection,
    request: LeaseRequest<'_>,
) -> sqlx::Result<Vec<i64>> {
    sql("
        SELECT id FROM handstamp.dead_letters d
        WHERE consumer = $1 AND replay_at <= {now} AND closed_at IS NULL AND (attempts > 0 OR replays > 0)
          AND (retrying_since IS NULL OR (asked_at IS NOT NULL AND replay_error IS NULL)
               OR (coalesce(topic, source), coalesce(partition, unit, -2)) NOT IN (
              SELECT coalesce(topic, source), coalesce(partition, unit, -2) FROM handstamp.dead_letters
              WHERE consumer = $1 AND unit_rests_until > {now}))
          AND NOT id {in $3} AND (order_key IS NULL OR id = (
              SELECT id FROM handstamp.dead_letters
              WHERE consumer = $1 AND order_key BETWEEN d.order_key AND d.order_key AND closed_at IS NULL
              ORDER BY order_key, id LIMIT 1))
        ORDER BY replay_at, id LIMIT $2 {FOR UPDATE SKIP LOCKED}")
    .bind(request.consumer.0)
    .bind(i64::try_from(request.retries).unwrap_or(i64::MAX))
    .bind_list(request.almost_due)
    .fetch_all(connection)
    .await
}

/// Returns whether messages may still run: no operator has stopped or postponed them, and no other worker has tried them.
/// `tries` holds the sum of each one's `replays` and `overtaken` when it was read.
pub(crate) async fn are_runnable<DB: Store>(
    connection: &mut DB::Connection,
    ids: &[i64],
    tries: &[i32],
    is_leased: bool,
) -> Result<bool, Failure> {
    let count: i64 = sql("SELECT handstamp.count_runnable($1, $2, $3, $4)")
    .sqlite(
        "SELECT count(*) FROM json_each($1) AS expected CROSS JOIN handstamp.dead_letters d ON d.id = expected.value
         WHERE closed_at IS NULL AND replays + overtaken = $2 ->> expected.key
           AND CASE WHEN replay_at IS NULL THEN reason IN ('blocked', 'early') AND replay_error IS NOT $4
                    ELSE taken > 0 OR replay_at <= {now} OR NOT $3 END",
    )
    .bind_list(ids).bind_list(tries).bind(is_leased).bind(STOPPED).fetch_one(connection).timed::<DB>("checking held messages").await?;
    Ok(usize::try_from(count) == Ok(ids.len()))
}

/// Extends the leases of those of `ids` that have one.
pub async fn renew<DB: Store>(pool: &Pool<DB>, ids: &[i64], duration: Duration) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    // A renewal does not wait for the replay's own lock, which keeps other workers away as well.
    sql("
        UPDATE handstamp.dead_letters SET replay_at = {now + $2}
        WHERE id {in $1} AND id IN (SELECT id FROM handstamp.dead_letters
                                    WHERE id {in $1} AND replay_at IS NOT NULL AND taken > 0 {FOR UPDATE SKIP LOCKED})")
    .persistent(false).bind_list(ids).bind(f64::from(seconds(duration))).execute(transaction.connection()).timed::<DB>("leasing held messages").await?;
    transaction.commit().await
}

/// Sets the crash count of leased messages, and makes them due after `delay`.
pub async fn reschedule<DB: Store>(
    pool: &Pool<DB>,
    ids: &[i64],
    crashes: u32,
    delay: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("
        UPDATE handstamp.dead_letters SET replay_at = now() + make_interval(secs => $3), taken = $2
        WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters
                              WHERE id = ANY ($1) AND replay_at IS NOT NULL AND taken > 0
                              ORDER BY id FOR UPDATE))")
    .sqlite(
        "UPDATE handstamp.dead_letters SET replay_at = unixepoch() + $3, taken = $2
         WHERE id {in $1} AND replay_at IS NOT NULL AND taken > 0",
    )
    .persistent(false)
    .bind_list(ids)
    .bind(crashes.cast_signed())
    .bind(f64::from(seconds(delay)))
    .execute(transaction.connection())
    .timed::<DB>("leasing held messages")
    .await?;
    transaction.commit().await
}
