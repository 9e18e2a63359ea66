//! Leases on held messages: stored and enqueued messages, and dead letters that are due for replay.
//!
//! A lease postpones the row's `replay_at`, so another worker takes over if its holder crashes. The column `taken`
//! counts such crashes, and is at least 1 while the row is leased.

use std::time::Duration;

use sqlx::Pool;

use crate::failure::Failure;
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::DeadLetter;
use crate::store::replays::seconds;
use crate::store::sql::{Timed as _, sql};
use crate::store::transaction::{HOUSEKEEPING, Transaction};
use handstamp_flow::Millis;
use handstamp_flow::queue::HeldSearch;

/// Which messages to lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest<'a> {
    pub consumer: ConsumerId,
    pub count: usize,
    pub duration: Duration,
    /// The order keys of the messages that were finished since the last request.
    pub finished: &'a [Vec<u8>],
    /// The time on the search's clock.
    pub now: Millis,
}

/// Leases due messages that have no open predecessor with their order key, oldest first.
pub async fn lease<DB: Store>(
    pool: &Pool<DB>,
    search: &mut HeldSearch,
    request: LeaseRequest<'_>,
) -> Result<Vec<DeadLetter>, Failure> {
    let LeaseRequest { consumer, count, duration, finished, now } = request;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let leased = async {
        DB::prepare_search(connection).await?;
        if !finished.is_empty() {
            search.follow(DB::heads(connection, consumer, finished).await?);
        }
        for scan in search.scans(now) {
            search.scanned(now, scan, &DB::scan_due(connection, consumer, scan).await?);
        }
        let ids = search.take(count);
        if ids.is_empty() {
            Ok(Vec::new())
        } else {
            DB::lease_held(connection, &ids, seconds(duration)).await
        }
    };
    let leased = leased.timed::<DB>("leasing held messages").await?;
    transaction.commit().await?;
    Ok(leased)
}

/// Extends leases. Returns the ids that are still scheduled, which excludes dropped messages and cancelled replays.
pub async fn renew<DB: Store>(pool: &Pool<DB>, ids: &[i64], duration: Duration) -> Result<Vec<i64>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    // A renewal does not wait for the replay's own lock, which keeps other workers away as well.
    let scheduled: Vec<i64> = sql("
        WITH renewed AS (
            UPDATE handstamp.dead_letters SET replay_at = now() + make_interval(secs => $2)
            WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters
                                  WHERE id = ANY ($1) AND replay_at IS NOT NULL
                                    AND taken > 0 FOR UPDATE SKIP LOCKED))
        )
        SELECT id FROM handstamp.dead_letters WHERE id = ANY ($1) AND replay_at IS NOT NULL")
    .sqlite(
        "UPDATE handstamp.dead_letters SET replay_at = iif(taken > 0, unixepoch() + $2, replay_at)
         WHERE id {in $1} AND replay_at IS NOT NULL RETURNING id",
    )
    .persistent(false)
    .bind_list(ids)
    .bind(f64::from(seconds(duration)))
    .fetch_all(transaction.connection())
    .timed::<DB>("leasing held messages")
    .await?;
    transaction.commit().await.map(|()| scheduled)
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
