//! Lists and cancels jobs for operators. See [`DeadLetter::began_as_job`].

use sqlx::Pool;

use super::{DIRECT_SOURCE, DeadLetter, Reason, Selection, replays};
use crate::failure::{Failure, FailureKind};
use crate::store::Store;
use crate::store::sql::{Timed as _, sql};
use crate::store::transaction::acquire;

/// Returns the oldest jobs, including failed ones, with ids above `after`.
pub async fn list<DB: Store>(
    pool: &Pool<DB>,
    consumer: Option<&str>,
    mut after: i64,
    limit: u32,
) -> Result<Vec<DeadLetter>, Failure> {
    let mut jobs = Vec::new();
    // Only the decoded headers tell a job from another stored message.
    while jobs.len() < limit as usize {
        let page: Vec<DeadLetter> = sql(concat!(
            letters!(),
            "WHERE (d.reason = 'stored' OR d.was_stored) AND d.source = $1 AND d.closed_at IS NULL
               AND ($2::text IS NULL OR c.name = $2) AND d.id > $3
             ORDER BY d.id LIMIT $4"
        ))
        .bind(DIRECT_SOURCE)
        .bind(consumer)
        .bind(after)
        .bind(i64::from(limit))
        .fetch_all(&mut *acquire(pool).await?)
        .timed::<DB>("reading jobs")
        .await?;
        let Some(last) = page.last() else { break };
        after = last.id;
        jobs.extend(page.into_iter().filter(DeadLetter::began_as_job));
    }
    jobs.truncate(limit as usize);
    Ok(jobs)
}

/// Looks up a job. Fails with `Configuration` if there is none.
pub async fn show<DB: Store>(pool: &Pool<DB>, id: i64) -> Result<DeadLetter, Failure> {
    let text = match super::show(pool, id).await {
        Ok(row) if row.began_as_job() => return Ok(row),
        Ok(_) => format!("{id} is a dead letter or stored message; see `handstamp dlq show {id}`"),
        Err(failure) if failure.kind() == FailureKind::Configuration => {
            format!("there is no job {id}; it may have finished, or been postponed to a timer")
        }
        Err(failure) => return Err(failure),
    };
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Drops those of these jobs that are waiting, running or retrying, and returns their ids.
///
/// A job may be parked meanwhile. It then stays if an operator must decide, as after a call with an unknown outcome.
pub async fn cancel<DB: Store>(pool: &Pool<DB>, ids: Vec<i64>) -> Result<Vec<i64>, Failure> {
    let mut cancelled = Vec::new();
    // A selection without ids matches every row.
    for reason in [Reason::Stored, Reason::Failed].into_iter().filter(|_| !ids.is_empty()) {
        let selection = Selection {
            letters: ids.clone(),
            reason: Some(reason.as_str().to_owned()),
            ..Selection::default()
        };
        cancelled.extend(replays::drop_letters(pool, &selection).await?);
    }
    cancelled.sort_unstable();
    Ok(cancelled)
}

/// Returns whether [`cancel`] is the way to end a job. Otherwise it has ended, or has failed and is dropped as a dead letter.
#[must_use]
pub fn can_cancel(job: &DeadLetter) -> bool {
    job.closed_at.is_none() && (job.is_job() || (job.has_reason(Reason::Failed) && !job.needs_operator()))
}
