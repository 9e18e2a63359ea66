//! Makes one attempt at a job, and records how it ended.

use std::future::pending;
use std::time::Duration;

use sqlx::Pool;

use handstamp_flow::OnFailure;
use handstamp_flow::{AbortReason, Outcome, ends_attempts};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{
    Batch, BatchFailure, BatchRow, Consumer, Origin, ParkRequest, Tenure, WaitingOrigin, record_failure,
};
use handstamp_inbox::failure::{Failure, FailureKind, Reason, report};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::{WaitingRow, transitions};
use handstamp_inbox::{calls, timers};

/// What a run does when a job fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnJobFailure {
    /// It returns the failure, and counts no attempt.
    Return,
    /// It retries and parks the job as a worker does, without the delays.
    Retry,
}

/// The state of a job after an attempt.
pub(crate) enum AttemptEnd {
    Closed,
    /// It has failed, and its retry is due.
    Retrying,
    /// It waits for a timer, an earlier version or an operator.
    Waiting,
}

pub(crate) async fn attempt_job<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer<DB>,
    row: &WaitingRow,
    on_failure: OnJobFailure,
) -> Result<AttemptEnd, Failure> {
    let (options, retries) = (&consumer.spec().options, on_failure == OnJobFailure::Retry);
    if retries && options.lease.is_some() {
        // A `check` waits for the lease of an unanswered call.
        calls::expire_lease_of_row(pool, row.id).await?;
    }
    let attempt = row.attempts.saturating_add(row.replays).unsigned_abs() + 1;
    // A due row passes the checks of a leased one, which is parked instead of skipped if it does not match `when`.
    let tenure = if retries && row.is_due { Tenure::Leased(Duration::ZERO) } else { Tenure::Unchecked };
    let origin = WaitingOrigin { rows: vec![BatchRow::of(consumer.spec(), row)], tenure };
    let batch = Batch { attempt, origin: Origin::Waiting(origin), ..Batch::direct() };
    transitions::set_running(pool, row.id, true).await?;
    let result = consumer.run(&Connections::of(pool), &[&row.message()], &batch, Box::pin(pending())).await;
    transitions::set_running(pool, row.id, false).await?;
    let Err(BatchFailure { failure, .. }) = result else { return Ok(AttemptEnd::Closed) };
    // A stored event that cannot be read is parked like a live one.
    let is_unreadable = failure.reason() == Some(Reason::Decode) && !row.is_job();
    let is_rejected = (failure.kind() == FailureKind::Rejected || is_unreadable)
        && options.failures.on_failure == OnFailure::Park;
    match failure.postponed_for() {
        Some(delay) if row.is_job() => timers::postpone(pool, row, delay).await?,
        Some(delay) => transitions::postpone(pool, row.id, delay).await?,
        // An earlier job of this round has cancelled or replaced it.
        None if failure.kind() == FailureKind::Superseded => {}
        None if retries && failure.reason() == Some(Reason::Early) => {}
        None if retries || is_rejected => return retry_or_park(pool, consumer, row, attempt, failure).await,
        None => return Err(failure),
    }
    Ok(AttemptEnd::Waiting)
}

/// Returns the failure itself if it costs no attempt, such as the database's.
async fn retry_or_park<DB: Store>(
    pool: &Pool<DB>,
    consumer: &Consumer<DB>,
    row: &WaitingRow,
    attempts: u32,
    failure: Failure,
) -> Result<AttemptEnd, Failure> {
    let outcome = Outcome::from(AbortReason::from(failure.kind()));
    let (Outcome::Failed | Outcome::Rejected, Some(reason)) = (outcome, failure.reason()) else {
        return Err(failure);
    };
    let (options, error) = (&consumer.spec().options, report(&failure));
    if !row.has_failed() && !ends_attempts(outcome, attempts, options.failures.attempts) {
        transitions::retry_later(pool, row.id, attempts, &error, Duration::ZERO).await?;
        return Ok(AttemptEnd::Retrying);
    }
    let request = ParkRequest { reason, error: &error, attempts, retry_after: failure.retry_after() };
    if !record_failure(pool, consumer.spec(), row, request, None).await?.will_retry {
        return Ok(AttemptEnd::Waiting);
    }
    transitions::skip_retry_delay(pool, row.id).await?;
    Ok(AttemptEnd::Retrying)
}
