//! Parks a waiting message that has no attempts left, for workers and the test kit alike.

use std::time::{Duration, UNIX_EPOCH};

use sqlx::Pool;

use super::BatchRow;
use super::leased::UNKNOWN_OUTCOME;
use super::read::prospect;
use crate::api::{HandlerSpec, Store};
use crate::calls;
use crate::db::{ConsumerId, executable};
use crate::dead_letters::final_answers;
use crate::failure::{Failure, Reason};
use crate::waiting::{DIRECT_SOURCE, NO_UNIT, WaitingRow, transitions};
use handstamp_flow::{HoldRule, OnUnknown, Prospect, SourceOrder};

/// The failure that ends a waiting message's attempts.
#[derive(Clone, Copy)]
pub struct ParkRequest<'a> {
    pub reason: Reason,
    pub error: &'a str,
    /// The attempts of a stored message.
    pub attempts: u32,
    /// The shortest delay before a scheduled retry.
    pub retry_after: Option<Duration>,
}

/// A failure as it was recorded. An open external call changes its reason and its text.
pub struct RecordedFailure {
    pub reason: Reason,
    pub error: String,
    pub will_retry: bool,
}

/// Records a failure, and leaves the row open for a scheduled retry or an operator.
pub async fn record_failure<DB: Store>(
    pool: &Pool<DB>,
    spec: &HandlerSpec,
    row: &WaitingRow,
    request: ParkRequest<'_>,
    on_dead: Option<ConsumerId>,
) -> Result<RecordedFailure, Failure> {
    let ParkRequest { reason, error, attempts, retry_after } = request;
    // An attempt that only found an open call must not hide what the handler said of that call.
    let with_cause =
        (row.has_reason(Reason::Stored) && !row.error.is_empty() && error.contains(UNKNOWN_OUTCOME))
            .then(|| format!("{}; {error}", row.error));
    let (error, attempts) =
        with_cause.as_deref().map_or((error, attempts), |error| (error, row.attempts.unsigned_abs()));
    let options = &spec.options;
    // An operator's replay starts no schedule, unless it is the first to reach the handler.
    let is_new = !row.has_failed() || row.awaits_deploy;
    let age = row.retried_for.or(is_new.then_some(Duration::ZERO));
    let (checks, was_unknown) = (options.on_unknown == OnUnknown::Check, row.has_reason(Reason::Unknown));
    let age = age.filter(|_| !(checks && was_unknown));
    let delay = age
        .filter(|_| reason == Reason::Failed)
        .and_then(|age| options.failures.retry_schedule()?.delay(age.into()));
    let retry_in = delay.map(|delay| Duration::from(delay).max(retry_after.unwrap_or_default()));
    let doubt = if options.lease.is_some() && retry_in.is_none() {
        calls::doubt_of_row(pool, row.id, reason, error).await?
    } else {
        None
    };
    let (reason, error) = doubt.as_deref().map_or((reason, error), |error| (Reason::Unknown, error));
    // The check runs once more after the last call's lease, so that an operator need not ask the provider.
    let last_check = options.lease.filter(|_| checks && doubt.is_some() && !was_unknown);
    let retry_in = retry_in.or(last_check);
    let is_settled =
        was_unknown && options.lease.is_some() && retry_in.is_none() && reason != Reason::Unknown;
    // The failure job needs the cause of the failure, not the check's answer.
    let last_error = row.replay_error.as_deref().filter(|_| row.retried_for.is_some()).unwrap_or(&row.error);
    let is_checked = is_settled && checks && reason == Reason::Failed && row.retried_for.is_some();
    let error = if is_checked { calls::without_doubt(last_error) } else { error };
    let is_stored = row.has_reason(Reason::Stored);
    let rule = hold_rule::<DB>(pool, spec, row).await?;
    // An operator may have dropped only a spare copy, so the original keeps its place.
    let is_original = reason == Reason::Resent
        && !row.has_reason(reason)
        && (row.has_failed() || final_answers::is_original(pool, row.id).await?);
    let holds = holds(spec, row, rule, if is_original { Reason::Failed } else { reason }, retry_in.is_some());
    // A schedule goes on after a period that has no retry, and so overtakes it.
    let is_retried = row.has_reason(Reason::Failed) && row.retried_for.is_some();
    let awaits_deploy = (is_new || is_retried)
        && !(row.began_as_job() && spec.on_dead.is_some())
        && (holds || (rule == HoldRule::Never && !row.is_period()))
        && rule.awaits_deploy(prospect(spec, &row.message(), reason, false));
    let failed_build = if awaits_deploy { Some(executable::current().await) } else { None };
    let is_new_cause = (awaits_deploy || row.awaits_deploy) && !row.has_reason(reason);
    // Doubt must be recorded, even if the payload has since been corrected.
    let revision = row.revision().filter(|_| !matches!(reason, Reason::Unknown | Reason::TransactionEnded));
    let failed = transitions::FailedRow {
        id: row.id,
        on_dead,
        holds,
        is_settled,
        is_new_cause,
        failed_build,
        revision,
    };
    if is_stored {
        if let Some(own) = BatchRow::of(spec, row).own_key.filter(|_| holds) {
            transitions::leave_unit(pool, row.id, own).await?;
        }
        transitions::mark_dead(pool, failed, reason, error, attempts, retry_in).await?;
    } else if doubt.is_some() {
        transitions::replay_failed_in_doubt(pool, failed, request.reason, error, last_check).await?;
    } else {
        transitions::replay_failed(pool, failed, reason, error, retry_in).await?;
    }
    Ok(RecordedFailure { reason, error: error.to_owned(), will_retry: retry_in.is_some() })
}

async fn hold_rule<DB: Store>(
    pool: &Pool<DB>,
    spec: &HandlerSpec,
    row: &WaitingRow,
) -> Result<HoldRule, Failure> {
    if row.began_as_job() {
        return Ok(if row.order_key.is_some() { HoldRule::UnlessHopeless } else { HoldRule::Never });
    }
    let has_key = row.ordering_key().is_some();
    let may_scatter = !has_key && row.topic.is_some();
    let is_unordered = row.source_name() == DIRECT_SOURCE || row.unit == Some(NO_UNIT);
    let is_kept = !(is_unordered || (may_scatter && transitions::is_scattered(pool, row.id).await?));
    // A dead letter that 0.2 left holding an empty key keeps that while it is retried.
    let is_holding = row.order_key.is_some() && (has_key || (row.message_key.is_some() && row.has_failed()));
    let source = SourceOrder { has_key, is_kept: is_kept || is_holding };
    Ok(HoldRule::of(spec.options.order, spec.options.workers.is_some(), source))
}

/// Returns whether a row that has failed for this reason holds back the later ones with its order key.
fn holds(spec: &HandlerSpec, row: &WaitingRow, rule: HoldRule, reason: Reason, will_retry: bool) -> bool {
    // A job's failure job must run before the next job of its key, and then releases that.
    let awaits_failure_job = row.began_as_job() && spec.on_dead.is_some() && reason != Reason::Collision;
    // A final dead letter that 0.2 stored may hold its key.
    let is_unchanged = row.has_reason(reason)
        && !row.awaits_deploy
        && prospect(spec, &row.message(), reason, false) == Prospect::Hopeless;
    let stays_in_doubt = reason == Reason::Rejected && row.has_reason(Reason::TransactionEnded);
    if awaits_failure_job || is_unchanged || stays_in_doubt {
        return true;
    }
    // Its retries begin only once it is first, so the waits behind several bad messages would add up.
    let parked_at = UNIX_EPOCH + Duration::from_secs(row.parked_at.unsigned_abs());
    let is_recent = spec.options.failures.retry_for > Some(parked_at.elapsed().unwrap_or_default().into());
    rule.holds(prospect(spec, &row.message(), reason, will_retry && is_recent))
}
