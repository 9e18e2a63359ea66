//! Lists and cancels jobs for operators.

use sqlx::Pool;

use super::JobRow;
use crate::calls;
use crate::db::{Timed as _, acquire, expand, sql};
use crate::dead_letters::{self, Selection, replays};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::versions::VersionStore;
use crate::waiting::{DIRECT_SOURCE, ROW, WaitingRow, transitions};

/// How many jobs, with their payloads, a cancellation holds in memory.
const PAGE_SIZE: usize = 500;

/// Returns the oldest jobs, including failed ones, with ids above `after`.
pub async fn list<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: Option<&str>,
    mut after: i64,
    limit: u32,
) -> Result<Vec<JobRow>, Failure> {
    let mut jobs = Vec::new();
    // Only the decoded headers tell a job from another stored message.
    while jobs.len() < limit as usize {
        let page: Vec<WaitingRow> = sql(expand!("{select_rows} WHERE (d.reason = 'stored' OR d.was_stored) AND d.source = $1 AND d.closed_at IS NULL
               AND ($2::text IS NULL OR c.name = $2) AND d.id > $3
             ORDER BY d.id LIMIT $4", ROW))
        .bind(DIRECT_SOURCE)
        .bind(consumer)
        .bind(after)
        .bind(i64::from(limit))
        .fetch_all(&mut *acquire(pool).await?)
        .timed::<DB>("reading jobs")
        .await?;
        let Some(last) = page.last() else { break };
        after = last.id;
        jobs.extend(page.into_iter().filter_map(JobRow::of));
    }
    jobs.truncate(limit as usize);
    Ok(jobs)
}

/// Looks up a job. Fails with `Configuration` if there is none.
pub async fn show<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<JobRow, Failure> {
    let text = match dead_letters::show(pool, id).await.map(JobRow::of) {
        Ok(Some(job)) => return Ok(job),
        Ok(None) => format!("{id} is a dead letter or stored message; see `handstamp dlq show {id}`"),
        Err(failure) if failure.kind() == FailureKind::Configuration => {
            format!("there is no job {id}; it may have finished, or been postponed to a timer")
        }
        Err(failure) => return Err(failure),
    };
    Err(Failure::new(FailureKind::Configuration, text))
}

/// The result of [`cancel`].
#[derive(Debug, Default)]
pub struct CancelledJobs {
    pub ids: Vec<i64>,
    /// Those with an external call whose outcome is unknown. No other report lists such a call afterwards.
    pub may_have_acted: Vec<i64>,
}

/// Drops those of these jobs that pass [`JobRow::can_cancel`], in one transaction.
pub async fn cancel<DB: VersionStore>(pool: &Pool<DB>, ids: Vec<i64>) -> Result<CancelledJobs, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    // A worker could otherwise park a job between the check and the drop.
    transitions::lock_for_closing::<DB>(connection, &ids).await?;
    let mut selection = Selection::default();
    for page in ids.chunks(PAGE_SIZE) {
        let jobs: Vec<WaitingRow> = sql(expand!("{select_rows} WHERE d.id {in $1}", ROW))
            .bind_list(page)
            .fetch_all(connection)
            .timed::<DB>("reading jobs")
            .await?;
        selection
            .letters
            .extend(jobs.into_iter().filter_map(JobRow::of).filter(JobRow::can_cancel).map(|job| job.id));
    }
    let mut cancelled = CancelledJobs::default();
    // A selection without ids matches every row.
    if !selection.letters.is_empty() {
        cancelled.ids = replays::drop_in::<DB>(connection, &selection).await?;
        cancelled.may_have_acted =
            calls::with_calls::<DB>(connection, &cancelled.ids, calls::OpenCalls::All).await?;
    }
    transaction.commit().await.map(|()| cancelled)
}
