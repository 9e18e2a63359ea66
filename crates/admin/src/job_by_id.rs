//! `jobs show` and `jobs cancel` with `--id`.

use serde_json::json;
use sqlx::Pool;

use crate::dlq::{LetterStates, Submission, TOOK_EFFECT};
use crate::error::CliError;
use crate::keys::search;
use crate::output::{self, OutputFormat};
use crate::printable::printable;
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::failure_jobs::{self, FailureJobCounts};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::jobs::{FoundJob, JobRef, JobState, by_id};
use handstamp_inbox::{calls, consumers};

fn name(consumer: &str, id: &str) -> String {
    format!("job `{}` of `{consumer}`", printable(id.as_bytes()))
}

pub(crate) async fn find<DB: Store>(pool: &Pool<DB>, consumer: &str, id: &str) -> Result<FoundJob, CliError> {
    consumers::get(pool, consumer).await?;
    by_id::find(pool, &JobRef::untyped(consumer, id)).await?.ok_or_else(|| {
        CliError::failed(format!(
            "there is no {}; it may have applied before its `retention`",
            name(consumer, id)
        ))
    })
}

/// Prints a job that has no row.
pub(crate) async fn show<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    id: &str,
    found: &FoundJob,
    as_json: bool,
) -> Result<(), CliError> {
    let FoundJob { status, timer, .. } = found;
    if as_json {
        return output::json(&json!({
            "id": null,
            "consumer": consumer,
            "job_id": id,
            "failure_job": status.failure_job,
            "state": status.state,
            "may_have_acted": status.may_have_acted,
            "attempts": status.attempts,
            "timer": timer,
        }));
    }
    let timer = timer.as_ref().map_or_default(|timer| format!("; see `handstamp timers show {timer}`"));
    let verdict = if took_effect(pool, consumer, id, found).await? {
        format!("\nits call {TOOK_EFFECT}")
    } else {
        String::new()
    };
    output::text(format!(
        "{}, {}{timer}{verdict}{}",
        name(consumer, id),
        status.state.as_str(),
        warning(found)
    ))
}

fn warning(found: &FoundJob) -> &'static str {
    if found.status.may_have_acted {
        "\nits external call may have taken effect; check with the provider"
    } else {
        ""
    }
}

/// Returns whether a job counts as applied because an operator has recorded that its call took effect.
pub(crate) async fn took_effect<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    id: &str,
    found: &FoundJob,
) -> Result<bool, Failure> {
    if found.status.state != JobState::Applied || found.applied_at.is_some() {
        return Ok(false);
    }
    let consumer = consumers::get(pool, consumer).await?;
    let keys =
        search::find(pool, consumer.id, &search::candidates(&consumer, id, None).unwrap_or_default()).await?;
    let rows: Vec<_> = keys.into_iter().flat_map(|(_, status)| status.letters).collect();
    let states = LetterStates::load(pool, rows.iter().map(|row| row.id).collect()).await?;
    Ok(rows.iter().any(|row| states.took_effect(row)))
}

pub(crate) async fn cancel<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    id: &str,
    yes: bool,
    format: OutputFormat,
) -> Result<(), CliError> {
    let (name, job) = (name(consumer, id), JobRef::untyped(consumer, id));
    let (mut found, mut rows) = (find(pool, consumer, id).await?, Vec::new());
    let mut submitted = Some(FailureJobCounts::default());
    let is_pending = |state| matches!(state, JobState::Waiting | JobState::Running | JobState::Retrying);
    if yes && is_pending(found.status.state) {
        let dropped = by_id::cancel_as_operator(pool, &job).await?;
        (rows, submitted) = (dropped.ids, Some(dropped.failure_jobs));
        found = find(pool, consumer, id).await?;
    }
    let text = match (found.status.state, found.row) {
        (JobState::Cancelled, _) if rows.is_empty() => format!("{name} was already cancelled"),
        (JobState::Cancelled, _) => format!("cancelled {name}"),
        (JobState::Applied, _) => return Err(CliError::failed(format!("{name} has already applied"))),
        (JobState::Failed, Some(row)) if !rows.is_empty() => format!(
            "stopped {name}; it gets no failure job until you run `handstamp dlq drop {row}` with --acted or --not-acted"
        ),
        (state @ (JobState::Failed | JobState::Stopped), Some(row)) => {
            return Err(CliError::failed(format!(
                "{name} has {}, and is a dead letter; see `handstamp dlq show {row}`, then replay or drop it",
                state.as_str()
            )));
        }
        _ if yes => {
            return Err(CliError::failed(format!(
                "{name} is making an external call; repeat the command when that has ended"
            )));
        }
        (_, Some(row)) if !calls::rows_calling(pool, &[row]).await?.is_empty() => {
            format!("would not cancel {name} until its external call has ended")
        }
        (_, row) => {
            by_id::check_cancellable(pool, &job).await?;
            rows.extend(row);
            submitted = failure_jobs::handlers(pool).await?.map(|mut handlers| {
                let handler = handlers.remove(consumer).filter(|_| found.status.failure_job.is_none());
                handler.map(|handler| (handler, 1)).into_iter().collect()
            });
            format!("would cancel {name}. This cannot be undone; add --yes to confirm")
        }
    };
    let document = json!({
        "cancelled": yes,
        "job_id": id,
        "jobs": rows,
        "may_have_acted": Vec::from_iter(found.row.filter(|_| found.status.may_have_acted)),
        "failure_jobs": submitted,
    });
    format.print(text + &Submission::of(yes).line(submitted.as_ref()) + warning(&found), &document)
}
