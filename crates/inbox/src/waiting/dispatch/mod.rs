//! Runs the statements that find and lease waiting rows. [`handstamp_flow::waiting`] has the policy and its invariants.
//!
//! 1. **The lease tests `may_run` again**, because the search only suggests rows. Checked by
//!    `a_job_that_commits_late_waits_for_the_running_one_of_its_key`.
//! 2. **Searches use indexes, whatever the statistics say**, because a backlog grows faster than those are updated. So they
//!    follow `prepare_search`. `idle_workers_read_no_postponed_messages` checks how much they read.

mod search;
mod statements;
mod successors;

use std::time::{Duration, Instant};

use sqlx::Pool;

use self::search::Found;
use self::successors::MAX_BYTES;
use super::{WaitingRow, transitions};
use crate::db::{ConsumerId, Timed as _, floors, prepare_search};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_flow::Millis;
use handstamp_flow::waiting::{KeyShare, ShareKey, ShareResult, WaitingSearch};

/// A slow handler leases rarely, so each lease scans a long way. The next one continues the scan.
const MAX_SCAN_TIME: Duration = Duration::from_millis(500);

/// Which messages to lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest<'a> {
    pub consumer: ConsumerId,
    pub count: usize,
    /// How many messages that were tried before to lease besides.
    pub retries: usize,
    /// Whether the consumer's circuit breaker is open.
    pub is_failing: bool,
    /// Retries that are due within a second. SQLite stores whole seconds, and would take them as due now.
    pub almost_due: &'a [i64],
    /// How many successors to read behind each message, and how many in all.
    pub successors: (usize, usize),
    /// Whether an early message is followed by the next versions of its entity.
    pub follows_versions: bool,
    pub duration: Duration,
    /// The time on the search's clock.
    pub now: Millis,
}

/// Leases messages that may run, from the next keys of the round-robin. Each is followed by successors that can run after it.
/// Those need no lease, because no worker can lease them until their predecessor closes.
///
/// After an error, restart the search.
pub async fn lease<DB: TransactionStore>(
    pool: &Pool<DB>,
    search: &mut WaitingSearch,
    request: LeaseRequest<'_>,
) -> Result<Vec<Vec<WaitingRow>>, Failure> {
    let LeaseRequest { consumer, count, retries, is_failing, duration, now, .. } = request;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let leased = async {
        prepare_search::<DB>(connection).await?;
        let floor = match search.floors() {
            Some(floors) => floors::of_waiting::<DB>(connection, consumer, floors, now).await?,
            None => 0,
        };
        let started = Instant::now();
        loop {
            let scans = search.scans(now, retries > 0);
            for &scan in &scans {
                search.scanned(now, scan, search::scan::<DB>(connection, consumer, scan, floor).await?);
            }
            if scans.is_empty() || !search.is_scanning() || started.elapsed() >= MAX_SCAN_TIME {
                break;
            }
        }
        if let Some(newest) = search.newest_key(now) {
            *newest = search::newest_key::<DB>(connection, consumer, floor).await?;
        }
        let shares = search.shares(now, count, retries, is_failing);
        let found = search::shares::<DB>(connection, consumer, &shares, floor).await?;
        let (mut ids, mut bytes) = (Vec::new(), 0);
        for (share, found) in shares.into_iter().zip(found) {
            let first = ids.len();
            let result = choose(&share, &found, &mut ids, &mut bytes);
            // Retries of one message key must run oldest first.
            ids[first..].sort_unstable();
            search.share_ended(now, share, result);
        }
        ids.retain(|id| !request.almost_due.contains(id));
        if ids.is_empty() {
            let doubtful = search.doubtful_keys();
            for (share, found) in
                doubtful.iter().zip(search::shares::<DB>(connection, consumer, &doubtful, floor).await?)
            {
                if found.candidates.is_empty() && !found.is_busy {
                    search.found_empty(share);
                }
            }
            return Ok(Vec::new());
        }
        let mut heads = transitions::lease::<DB>(connection, consumer, &ids, duration, floor).await?;
        search.leased(now, heads.iter().any(|head| !head.was_tried()));
        heads.sort_by_cached_key(|head| ids.iter().position(|id| *id == head.id));
        successors::read::<DB>(connection, search, heads, request, floor).await
    };
    let leased = leased.timed::<DB>("leasing held messages").await?;
    transaction.commit().await?;
    Ok(leased)
}

/// Adds a share's candidates to `ids` until their payloads reach [`MAX_BYTES`].
fn choose(share: &KeyShare, found: &Found, ids: &mut Vec<i64>, bytes: &mut i64) -> ShareResult {
    let mut after = share.after;
    for candidate in &found.candidates {
        if *bytes >= MAX_BYTES {
            return ShareResult::More(after);
        }
        ids.push(candidate.position.id);
        (after, *bytes) = (candidate.position, *bytes + candidate.bytes);
    }
    match share.key {
        _ if found.is_busy => ShareResult::Busy,
        ShareKey::Unordered(_) if found.candidates.len() >= share.limit => ShareResult::More(after),
        _ => ShareResult::Empty,
    }
}
