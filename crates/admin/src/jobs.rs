//! The `jobs` commands.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use sqlx::Pool;

use crate::amounts::{count, number};
use crate::database::{self, Database};
use crate::dlq::{
    LetterStates, Submission, attempts, doubt_warning, event_key, ids_in_doubt, job_page, job_state,
    last_error,
};
use crate::error::CliError;
use crate::job_by_id;
use crate::output::{self, OutputFormat};
use crate::printable::{lossless, lossless_headers, short_error, whole_line};
use crate::utc::utc;
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::failure_jobs::{self, FailureJobCounts};
use handstamp_inbox::jobs::search::{JobCounts, JobSearch, STATES};
use handstamp_inbox::jobs::{self, CancelledJobs, JobFilter, JobRow};
use handstamp_inbox::keys::key_names;
use handstamp_inbox::waiting::WaitingState;
use handstamp_inbox::{calls, consumers};

/// How many jobs `cancel` reads at a time.
const PAGE_SIZE: u32 = 500;
/// As many as `output::ids` lists.
const NAMED_JOBS: usize = 20;

/// Inspect and cancel jobs that have not applied
///
/// `dlq replay` runs a failed job again, and `dlq drop` ends it. A delayed or postponed job is in `timers`.
#[derive(Debug, Subcommand)]
pub(super) enum Jobs {
    List(ListJobs),
    Show(ShowJob),
    Cancel(CancelJobs),
}

impl Jobs {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Show(show) => database.run(show).await,
            Self::Cancel(cancel) => database.run(cancel).await,
        }
    }
}

/// List waiting, running, retrying, stopped and failed jobs, oldest first
#[derive(Debug, Args)]
pub(super) struct ListJobs {
    /// Only this consumer
    consumer: Option<String>,
    /// Only the jobs with this job key, as the list prints it
    #[arg(long)]
    key: Option<String>,
    /// Only the jobs of this tenant
    #[arg(long)]
    tenant: Option<String>,
    #[command(flatten)]
    listing: output::Listing,
}

impl database::Command for ListJobs {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        if let Some(consumer) = &self.consumer {
            consumers::get(pool, consumer).await?;
        }
        let filter = JobFilter {
            consumer: self.consumer.as_deref(),
            key: self.key.as_deref(),
            tenant: self.tenant.as_deref(),
        };
        let found = jobs::list(pool, filter, 0, self.listing.to_fetch()).await?;
        let states = LetterStates::load(pool, found.iter().map(|job| job.id).collect()).await?;
        let columns = ["row", "consumer", "job id", "key", "since", "attempts", "state", "last error"];
        let cells = |job: &JobRow| {
            [
                job.id.to_string(),
                job.consumer.clone(),
                job_id(job),
                job_key(job),
                utc(job.parked_at),
                attempts(job).to_string(),
                states.describe_job(job).to_string(),
                short_error(last_error(job)),
            ]
        };
        let empty = "no jobs; `handstamp timers list` shows those that wait for their time";
        self.listing.print(&found, |job| document(job, &states), columns, cells, empty)?;
        if self.listing.json || found.is_empty() {
            return Ok(());
        }
        let search = JobSearch {
            consumer: self.consumer.as_deref(),
            key: self.key.as_deref(),
            tenant: self.tenant.as_deref(),
            id: None,
            rows_only: true,
        };
        // The count scans the backlog, so it can time out where the list did not.
        output::text(match search.count(pool).await {
            Ok(counts) => totals(&counts),
            Err(failure) => format!("no totals: {failure}"),
        })
    }
}

fn totals(counts: &JobCounts) -> String {
    let states = STATES.into_iter().filter(|state| counts.of(&[*state]) > 0);
    let states: Vec<_> =
        states.map(|state| format!("{} {}", number(counts.of(&[state])), state.as_str())).collect();
    format!(
        "{} in total: {}; `handstamp timers list` shows any delayed ones",
        count(counts.of(&STATES), "job"),
        states.join(", ")
    )
}

/// Show a job's state, last error, headers and payload
#[derive(Debug, Args)]
pub(super) struct ShowJob {
    /// Row number, from `jobs list`
    #[arg(required_unless_present = "job_id", conflicts_with_all = ["job_id", "consumer"], value_parser = row_number)]
    id: Option<i64>,
    /// The consumer of the job that --id names
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// The id that `submit` returned
    #[arg(long = "id", requires = "consumer")]
    job_id: Option<String>,
    /// Do not truncate long values
    #[arg(long)]
    full: bool,
    /// Print complete values as JSON, with binary data in hexadecimal
    #[arg(long)]
    json: bool,
}

impl database::Command for ShowJob {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let row = match self.consumer.zip(self.job_id) {
            Some((consumer, id)) => {
                let found = job_by_id::find(pool, &consumer, &id).await?;
                let Some(row) = found.row else {
                    return job_by_id::show(pool, &consumer, &id, &found, self.json).await;
                };
                row
            }
            None => self.id.unwrap_or_default(),
        };
        let job = jobs::show(pool, row).await?;
        let states = LetterStates::load_one(pool, &job).await?;
        if !self.json {
            return output::text(job_page(&job, &states, self.full));
        }
        let mut document = document(&job, &states);
        document["failure_job_status"] = json!(states.failure_job_state());
        document["headers"] = lossless_headers(&job.headers);
        document["payload"] = json!(job.payload.as_deref().map(lossless));
        output::json(&document)
    }
}

/// Cancel jobs
///
/// A running handler is not interrupted, but its transaction rolls back. A job that is making an external call is
/// skipped and named. If its handler has `on_dead`, a cancelled job gets its failure job. Any other runs
/// again only if the application calls `retry_job`.
#[derive(Debug, Args)]
pub(super) struct CancelJobs {
    /// Row numbers, from `jobs list`
    #[arg(value_name = "ID", required_unless_present = "consumer", conflicts_with = "consumer", value_parser = row_number)]
    ids: Vec<i64>,
    /// Select all jobs of this consumer, except the failed ones
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Select only its jobs with this job key, as `jobs list` prints it
    #[arg(long, requires = "consumer", conflicts_with = "ids")]
    key: Option<String>,
    /// Select only its jobs of this tenant
    #[arg(long, requires = "consumer", conflicts_with = "ids")]
    tenant: Option<String>,
    /// Select only its job with the id that `submit` returned, even if that is delayed or postponed
    #[arg(long = "id", requires = "consumer", conflicts_with_all = ["ids", "key", "tenant"])]
    job_id: Option<String>,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl CancelJobs {
    async fn resolve<DB: Store>(&self, pool: &Pool<DB>) -> Result<Vec<i64>, CliError> {
        let mut ids = Vec::new();
        let Some(consumer) = self.consumer.as_deref() else {
            for id in &self.ids {
                let job = jobs::show(pool, *id).await?;
                if job.closed_at.is_none() && !job.can_cancel() {
                    return Err(CliError::failed(format!(
                        "job {id} has failed, and is a dead letter; see `handstamp dlq show {id}`, then replay or drop it"
                    )));
                }
                if job.closed_at.is_none() && !ids.contains(id) {
                    ids.push(*id);
                }
            }
            return Ok(ids);
        };
        consumers::get(pool, consumer).await?;
        let filter =
            JobFilter { consumer: Some(consumer), key: self.key.as_deref(), tenant: self.tenant.as_deref() };
        let mut after = 0;
        loop {
            let page = jobs::list(pool, filter, after, PAGE_SIZE).await?;
            after = page.last().map_or(after, |job| job.id);
            ids.extend(page.iter().filter(|job| job.can_cancel()).map(|job| job.id));
            if page.len() < PAGE_SIZE as usize {
                return Ok(ids);
            }
        }
    }
}

impl database::Command for CancelJobs {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        if let (Some(consumer), Some(id)) = (&self.consumer, &self.job_id) {
            return job_by_id::cancel(pool, consumer, id, self.yes, self.format).await;
        }
        let mut ids = self.resolve(pool).await?;
        let (running, in_doubt, failure_jobs) = if self.yes {
            let cancelled = cancel(pool, ids).await?;
            ids = cancelled.ids;
            (cancelled.running, Some(cancelled.may_have_acted), Some(cancelled.failure_jobs))
        } else {
            let calling = calls::rows_calling(pool, &ids).await?;
            ids.retain(|id| calling.binary_search(id).is_err());
            (calling, ids_in_doubt(pool, &ids).await?, failure_jobs::expected(pool, &ids).await?)
        };
        let warning = Submission::of(self.yes).line(failure_jobs.as_ref())
            + &doubt_warning("jobs", in_doubt.as_deref());
        let selected = format!("{}: {}", count(ids.len(), "job"), output::ids(&ids));
        let names = name_jobs(pool, &ids).await;
        let text = match ids.len() {
            0 if running.is_empty() => "no jobs to cancel".to_owned(),
            0 if self.yes => "cancelled no jobs".to_owned(),
            0 => "would cancel no jobs".to_owned(),
            _ if self.yes => format!("cancelled {selected}{names}{warning}"),
            _ => format!(
                "would cancel {selected}. This cannot be undone; add --yes to confirm{names}{warning}"
            ),
        };
        let skipped = format!(
            "{} {}: {}; repeat the command when they have ended, or those that fail are retried",
            if self.yes { "skipped" } else { "would skip" },
            count(running.len(), "running job"),
            output::ids(&running)
        );
        let document = json!({
            "cancelled": self.yes,
            "jobs": ids,
            "may_have_acted": in_doubt,
            "running": (self.yes || !running.is_empty()).then_some(&running),
            "failure_jobs": failure_jobs,
        });
        match (running.is_empty(), self.ids.is_empty() || !self.yes) {
            (true, _) => self.format.print(text, &document),
            (false, true) => self.format.print(format!("{text}\n{skipped}"), &document),
            // A script that names a job must learn that it still runs.
            (false, false) => self.format.print(text, &document).and(Err(CliError::failed(skipped))),
        }
    }
}

async fn cancel<DB: Store>(pool: &Pool<DB>, ids: Vec<i64>) -> Result<CancelledJobs, CliError> {
    let (bar, mut in_doubt) = (output::progress_bar("cancelling", ids.len() as u64), Vec::<i64>::new());
    let mut submitted = FailureJobCounts::default();
    let observe = |batch: &CancelledJobs| {
        submitted.extend(batch.failure_jobs.0.clone());
        bar.inc(batch.ids.len() as u64);
        in_doubt.extend(&batch.may_have_acted);
    };
    let (result, done) = (jobs::cancel_observed(pool, ids, observe).await, bar.position());
    bar.finish_and_clear();
    result.map_err(|failure| match done {
        0 => failure.into(),
        _ => CliError::failed(format!(
            "{failure}\n{done} jobs were cancelled, of which these may have taken effect: {in_doubt:?}; repeat the command for the rest{}",
            Submission::Done.line(Some(&submitted))
        )),
    })
}

fn row_number(text: &str) -> Result<i64, &'static str> {
    text.parse()
        .map_err(|_| "expected a row number; for the id that `submit` returned, use --consumer and --id")
}

/// Returns a line with the id of each of the first rows, so that an operator notices a wrong number.
async fn name_jobs<DB: Store>(pool: &Pool<DB>, rows: &[i64]) -> String {
    let mut lines = Vec::new();
    for row in rows.iter().take(NAMED_JOBS) {
        // It may have finished since it was selected.
        if let Ok(job) = jobs::show(pool, *row).await {
            lines.push(format!("\n  row {row} is job `{}` of `{}`", job_id(&job), job.consumer));
        }
    }
    lines.concat()
}

pub(crate) fn job_id(job: &JobRow) -> String {
    whole_line(job.job_id().unwrap_or_default())
}

fn job_key(job: &JobRow) -> String {
    job.message_key.as_deref().map_or_default(key_names::name)
}

fn document(job: &JobRow, states: &LetterStates) -> Value {
    json!({
        "id": job.id,
        "consumer": job.consumer,
        "key": job.message_key.as_deref().map(lossless),
        "key_name": job.message_key.as_deref().map(key_names::name),
        "tenant": job.tenant.as_deref().map(key_names::name),
        "event_id": job.event_key.as_deref().map(event_key),
        "job_id": job.job_id(),
        "failure_job": job.failure_job,
        "state": job_state(job),
        "may_have_acted": states.may_have_acted(job),
        "blocks": states.blocking(job).blocks,
        "blocked_by": states.blocking(job).blocked_by,
        "attempts": attempts(job),
        "error": Some(last_error(job)).filter(|error| !error.is_empty()),
        "enqueued_at": utc(job.parked_at),
        "due_at": job.replay_at.filter(|_| !matches!(job.state, WaitingState::Leased | WaitingState::Closed)).map(utc),
        "cancelled_at": job.closed_at.filter(|_| job_state(job) == "cancelled").map(utc),
    })
}
