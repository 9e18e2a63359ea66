//! `jobs show` and `jobs cancel` with `--id`.

use serde_json::json;
use sqlx::Pool;

use crate::error::CliError;
use crate::output::{self, OutputFormat};
use crate::printable::printable;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::jobs::{FoundJob, JobRef, JobState, by_id};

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
pub(crate) fn show(consumer: &str, id: &str, found: &FoundJob, as_json: bool) -> Result<(), CliError> {
    let FoundJob { status, timer, .. } = found;
    if as_json {
        return output::json(&json!({
            "id": null,
            "consumer": consumer,
            "job_id": id,
            "failure_job": status.failure_job,
            "state": status.state,
            "job_status": status.state,
            "may_have_acted": status.may_have_acted,
            "attempts": status.attempts,
            "timer": timer,
        }));
    }
    let timer =
        timer.as_ref().map(|timer| format!("; see `handstamp timers show {timer}`")).unwrap_or_default();
    output::text(format!("{}, {}{timer}{}", name(consumer, id), status.state.as_str(), warning(found)))
}

fn warning(found: &FoundJob) -> &'static str {
    if found.status.may_have_acted {
        "\nits external call may have taken effect; check with the provider"
    } else {
        ""
    }
}

pub(crate) async fn cancel<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    id: &str,
    yes: bool,
    format: OutputFormat,
) -> Result<(), CliError> {
    let (name, mut found, mut rows) = (name(consumer, id), find(pool, consumer, id).await?, Vec::new());
    let is_pending = |state| matches!(state, JobState::Waiting | JobState::Running | JobState::Retrying);
    if yes && is_pending(found.status.state) {
        rows = by_id::cancel_as_operator(pool, &JobRef::untyped(consumer, id)).await?;
        found = find(pool, consumer, id).await?;
    }
    let text = match (found.status.state, found.row) {
        (JobState::Cancelled, _) if rows.is_empty() => format!("{name} was already cancelled"),
        (JobState::Cancelled, _) => format!("cancelled {name}"),
        (JobState::Applied, _) => return Err(CliError::failed(format!("{name} has already applied"))),
        (JobState::Failed | JobState::Stopped, Some(row)) => {
            return Err(CliError::failed(format!(
                "{name} has failed, and is a dead letter; see `handstamp dlq show {row}`, then replay or drop it"
            )));
        }
        _ if yes => {
            return Err(CliError::failed(format!(
                "{name} is making an external call; repeat the command when that has ended"
            )));
        }
        (_, row) => {
            rows.extend(row);
            format!("would cancel {name}. This cannot be undone; add --yes to confirm")
        }
    };
    let in_doubt = Vec::from_iter(found.row.filter(|_| found.status.may_have_acted));
    let document = json!({ "cancelled": yes, "job_id": id, "jobs": rows, "may_have_acted": in_doubt });
    format.print(text + warning(&found), &document)
}
