//! Cancels jobs while workers run them.
//!
//! Each batch has its own transaction, and waits for no job's row. The newest go first, so that no job of an order key runs
//! because its predecessor was cancelled before it.

use std::time::Duration;

use sqlx::Pool;

use super::JobRow;
use crate::calls::{self, OpenCalls};
use crate::db::{Timed as _, expand, prepare_search, sql};
use crate::dead_letters::Selection;
use crate::dead_letters::failure_jobs::FailureJobCounts;
use crate::dead_letters::replays::{self, DROP_BATCH, DroppedRows};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction};
use crate::waiting::versions::VersionStore;
use crate::waiting::{ROW, WaitingRow, order_keys};

/// The delays before each pass over the jobs that are left. A worker locks a row briefly to lease or renew it.
const PASSES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(500)];
const STEP: &str = "cancelling jobs";

/// The result of [`cancel`]. Each list is in ascending order.
#[derive(Debug, Default)]
pub struct CancelledJobs {
    pub ids: Vec<i64>,
    /// Those with an external call whose outcome is unknown. `stats` and `doctor` no longer report such a call.
    pub may_have_acted: Vec<i64>,
    /// The jobs that were skipped, because they are making an external call or another transaction has locked them.
    pub running: Vec<i64>,
    pub failure_jobs: FailureJobCounts,
}

/// Drops those of these jobs that pass [`JobRow::can_cancel`].
pub async fn cancel<DB: VersionStore>(pool: &Pool<DB>, ids: Vec<i64>) -> Result<CancelledJobs, Failure> {
    cancel_observed(pool, ids, |_| ()).await
}

/// Like [`cancel`], but shows `observe` the result of each batch. Those stay cancelled if a later one fails.
pub async fn cancel_observed<DB: VersionStore>(
    pool: &Pool<DB>,
    mut ids: Vec<i64>,
    mut observe: impl FnMut(&CancelledJobs),
) -> Result<CancelledJobs, Failure> {
    ids.sort_unstable();
    let mut all = CancelledJobs { running: ids, ..CancelledJobs::default() };
    for delay in PASSES {
        if all.running.is_empty() {
            break;
        }
        tokio::time::sleep(delay).await;
        for ids in std::mem::take(&mut all.running).rchunks(DROP_BATCH) {
            let batch = cancel_batch(pool, ids).await?;
            observe(&batch);
            all.ids.extend(batch.ids);
            all.may_have_acted.extend(batch.may_have_acted);
            all.running.extend(batch.running);
            all.failure_jobs.extend(batch.failure_jobs.0);
        }
        for list in [&mut all.ids, &mut all.may_have_acted, &mut all.running] {
            list.sort_unstable();
        }
    }
    Ok(all)
}

async fn cancel_batch<DB: VersionStore>(pool: &Pool<DB>, ids: &[i64]) -> Result<CancelledJobs, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    prepare_search::<DB>(connection).timed::<DB>(STEP).await?;
    order_keys::lock_all::<DB>(connection, ids).await?;
    // Once a row is locked, no worker can park it or begin its call.
    let lock = sql("SELECT id FROM handstamp.dead_letters WHERE id {in $1} {FOR UPDATE SKIP LOCKED}");
    let locked: Vec<i64> = lock.bind_list(ids).fetch_all(connection).timed::<DB>(STEP).await?;
    let calling = calls::with_calls::<DB>(connection, &locked, OpenCalls::InProgress).await?;
    let read = sql(expand!("{select_summaries} WHERE d.id {in $1}", ROW)).bind_list(ids);
    let rows: Vec<WaitingRow> = read.fetch_all(connection).timed::<DB>(STEP).await?;
    let wanted = rows.into_iter().filter_map(JobRow::of).filter(JobRow::can_cancel).map(|job| job.id);
    let (free, running): (Vec<_>, _) = wanted.partition(|id| locked.contains(id) && !calling.contains(id));
    let DroppedRows { ids, failure_jobs } = replays::drop_locked::<DB>(connection, &free).await?;
    let may_have_acted = calls::with_calls::<DB>(connection, &ids, OpenCalls::All).await?;
    if !ids.is_empty() {
        replays::record::<DB>(connection, "dlq drop", &Selection::default(), &ids).await?;
    }
    transaction.commit().await.map(|()| CancelledJobs { ids, may_have_acted, running, failure_jobs })
}
