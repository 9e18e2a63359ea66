//! The `timers` commands.

use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Value, json};
use sqlx::Pool;
use uuid::Uuid;

use crate::amounts::count;
use crate::database::{self, Database};
use crate::details::Details;
use crate::dlq::{Submission, doubt_warning};
use crate::error::CliError;
use crate::output::{self, OutputFormat};
use crate::printable::{TOPIC_WIDTH, lossless, lossless_headers, one_line, whole_line};
use crate::utc::{now, span, utc};
use handstamp_core::record::NewEvent;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::jobs::{JobRef, by_id};
use handstamp_inbox::timers;
use handstamp_inbox::timers::admin::{TimerEntry, TimerFilter};

const CELL_WIDTH: usize = 80;
pub(super) const DECLARED: &str =
    "a worker declares it; remove `schedule` from the attribute, or pause the consumer";

/// Inspect, run and cancel schedules, and jobs and events that wait for their time
#[derive(Debug, Subcommand)]
pub(super) enum Timers {
    List(ListTimers),
    Show(ShowTimer),
    Run(RunTimer),
    Cancel(CancelTimers),
}

impl Timers {
    pub(super) async fn run(self, database: Database) -> Result<(), CliError> {
        match self {
            Self::List(list) => database.run(list).await,
            Self::Show(show) => database.run(show).await,
            Self::Run(run) => database.run(run).await,
            Self::Cancel(cancel) => database.run(cancel).await,
        }
    }
}

#[derive(Debug, Args)]
struct TimerSelection {
    /// Timer IDs, from `timers list`
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Only timers with exactly this name
    #[arg(long)]
    name: Option<String>,
    /// Only jobs for this consumer
    #[arg(long, value_name = "NAME", conflicts_with = "topic")]
    consumer: Option<String>,
    /// Only its jobs with this job key, as `jobs list` or `timers show` prints it
    #[arg(long, requires = "consumer", conflicts_with = "topic")]
    key: Option<String>,
    /// Only the jobs and events of this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Only events for this topic
    #[arg(long)]
    topic: Option<String>,
    /// Only timers that have been due for a minute
    #[arg(long)]
    overdue: bool,
}

impl TimerSelection {
    async fn resolve<DB: Store>(self, pool: &Pool<DB>) -> Result<TimerFilter, CliError> {
        let Self { ids, name, consumer, key, tenant, topic, overdue } = self;
        if let Some(consumer) = &consumer {
            consumers::get(pool, consumer).await?;
        }
        if !ids.is_empty() {
            let by_id = TimerFilter { ids: ids.clone(), ..TimerFilter::default() };
            let found = timers::admin::list(pool, &by_id, u32::MAX).await?;
            if let Some(id) = ids.iter().find(|id| found.iter().all(|timer| timer.id != **id)) {
                return Err(gone(id, ". You can also select by --name or --consumer"));
            }
        }
        Ok(TimerFilter { ids, name, consumer, key, tenant, event_id: None, topic, overdue_only: overdue })
    }
}

/// List waiting timers, earliest first
#[derive(Debug, Args)]
pub(super) struct ListTimers {
    #[command(flatten)]
    selection: TimerSelection,
    #[command(flatten)]
    listing: output::Listing,
}

impl database::Command for ListTimers {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let filter = self.selection.resolve(pool).await?;
        let timers = timers::admin::list(pool, &filter, self.listing.to_fetch()).await?;
        let cells =
            |timer: &TimerEntry| [timer.id.clone(), name(timer), target(timer), due_at(timer), state(timer)];
        let empty = if filter == TimerFilter::default() { "no timers" } else { "no timers match" };
        self.listing.print(&timers, document, ["id", "name", "sends", "due", "state"], cells, empty)
    }
}

/// Show a timer's state, headers and payload
#[derive(Debug, Args)]
pub(super) struct ShowTimer {
    /// Timer ID, from `timers list`
    id: String,
    /// Do not truncate long values
    #[arg(long)]
    full: bool,
    /// Print complete values as JSON, with binary data in hexadecimal
    #[arg(long)]
    json: bool,
}

impl database::Command for ShowTimer {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let (timer, NewEvent { key, headers, payload, .. }) =
            find(pool, &self.id).await?.ok_or_else(|| gone(&self.id, ""))?;
        if self.json {
            let mut document = document(&timer);
            document["message_key"] = json!(key.as_deref().map(lossless));
            document["headers"] = lossless_headers(&headers);
            document["payload"] = json!(payload.as_deref().map(lossless));
            return output::json(&document);
        }
        let mut details = Details::new(format!("timer {}, {}", timer.id, state(&timer)), self.full);
        details.field("name", timer.name.as_deref().unwrap_or("none"));
        details.field("sends", target(&timer));
        details.field("due", due_at(&timer));
        details.field("event id", &timer.event_id);
        output::text(details.finish(key.as_deref(), &headers, payload.as_deref()))
    }
}

/// Run a timer now, or a schedule for a past period
///
/// A repeating timer runs once more, unless it has an unfinished run, and keeps its schedule. Without --due, its handler sees
/// the current time as that of the period.
#[derive(Debug, Args)]
pub(super) struct RunTimer {
    /// Timer ID, from `timers list`
    id: String,
    /// Run the period that was due at this time, such as 2027-01-08T02:00:00Z, unless it has run
    #[arg(long, value_name = "TIME", value_parser = handstamp_core::utc::parse)]
    due: Option<i64>,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for RunTimer {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let Self { id, due, yes, format } = self;
        let (timer, _) = find(pool, &id).await?.ok_or_else(|| gone(&id, ""))?;
        let (refusal, run) = (refusal(pool, &timer).await?, Uuid::now_v7());
        let exists = match due {
            Some(due) => timers::run_period(pool, &id, due, yes).await?,
            None => !yes || timers::run_now(pool, &id, run).await?,
        };
        if !exists {
            return Err(gone(&id, ""));
        }
        let how = match (due, &timer.schedule) {
            (Some(due), _) => format!("for the period at {}", utc(due)),
            (None, Some(_)) => {
                format!("once more, with {} as the period's time (--due runs a past period)", time_of(run))
            }
            (None, None) => "now".to_owned(),
        };
        let text = if yes {
            format!("timer {id} runs {how}: {}", target(&timer))
        } else {
            format!("would run timer {id} {how}: {}; add --yes to confirm", target(&timer))
        };
        let warning = refusal.map_or_default(|refusal| format!("\n{refusal}"));
        format.print(text + &warning, &json!({ "run": yes, "timer": id, "refused": refusal.is_some() }))
    }
}

/// Returns the time that the handler sees in a schedule's extra run.
pub(super) fn time_of(run: Uuid) -> String {
    utc(run.get_timestamp().map_or_else(now, |time| time.to_unix().0.cast_signed()))
}

/// Returns a sentence if a worker will refuse the timer's job, because of an earlier job with its id.
pub(super) async fn refusal<DB: Store>(
    pool: &Pool<DB>,
    timer: &TimerEntry,
) -> Result<Option<&'static str>, Failure> {
    let (Some(consumer), None) = (&timer.consumer, &timer.schedule) else { return Ok(None) };
    Ok(by_id::is_refused(pool, &JobRef::untyped(consumer, &timer.event_id)).await?.then_some(
        "Its job is parked as a collision when it fires, because a job with that id has failed or was stopped.",
    ))
}

/// Delete timers, so that their jobs never run and their events are never published
///
/// This cannot be undone, and ends a repeating timer. The schedule in a running worker's attribute stays. A delayed job whose
/// handler has `on_dead` gets its failure job. An unnamed one that is selected by ID stays as a cancelled job, with its contents.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("timers").args(["ids", "name", "consumer", "tenant", "topic", "overdue"]).required(true).multiple(true)))]
pub(super) struct CancelTimers {
    #[command(flatten)]
    selection: TimerSelection,
    /// Apply the change instead of previewing it
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: OutputFormat,
}

impl database::Command for CancelTimers {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let filter = self.selection.resolve(pool).await?;
        let done = timers::admin::cancel(pool, &filter, !self.yes).await?;
        let timers = format!("{}: {}", count(done.count, "timer"), output::ids(&done.ids));
        let text = match done.count {
            0 => "no timers to cancel".to_owned(),
            _ if self.yes => format!("cancelled {timers}"),
            _ => format!("would cancel {timers}. This cannot be undone; add --yes to confirm"),
        };
        let text = if done.declared > 0 {
            format!("{text}\nkept {}: {DECLARED}", count(done.declared, "schedule"))
        } else {
            text
        };
        let document = json!({
            "cancelled": self.yes,
            "count": done.count,
            "timers": done.ids,
            "declared": done.declared,
            "failure_jobs": done.failure_jobs,
        });
        let text = text + &Submission::of(self.yes).line(done.failure_jobs.as_ref());
        self.format.print(text + &doubt_warning("jobs", done.in_doubt.as_deref()), &document)
    }
}

/// Looks up a timer and its contents.
pub(super) async fn find<DB: Store>(
    pool: &Pool<DB>,
    id: &str,
) -> Result<Option<(TimerEntry, NewEvent)>, Failure> {
    let filter = TimerFilter { ids: vec![id.to_owned()], ..TimerFilter::default() };
    Ok(timers::admin::list(pool, &filter, 1).await?.pop().zip(timers::contents(pool, id).await?))
}

fn gone(id: &str, advice: &str) -> CliError {
    CliError::failed(format!(
        "no timer has the ID `{id}`; it may have fired, or been replaced or cancelled{advice}"
    ))
}

pub(super) fn name(timer: &TimerEntry) -> String {
    whole_line(timer.name.as_deref().unwrap_or("-"))
}

pub(super) fn target(timer: &TimerEntry) -> String {
    let consumer = timer.consumer.as_deref().unwrap_or("a deleted consumer");
    match (&timer.route, &timer.schedule) {
        (Some((destination, topic)), _) => {
            format!("event to {} via {destination}", one_line(topic, TOPIC_WIDTH))
        }
        (None, Some(schedule)) => format!("job for {consumer}, {}", one_line(schedule, CELL_WIDTH)),
        (None, None) => format!("job for {consumer}"),
    }
}

pub(super) fn due_at(timer: &TimerEntry) -> String {
    utc(timer.due_ms.div_euclid(1000))
}

pub(super) fn state(timer: &TimerEntry) -> String {
    let time = span(timer.remaining_ms.abs() / 1000);
    match timer.remaining_ms {
        1.. => format!("fires in {time}"),
        _ if timer.is_overdue() => format!("overdue by {time}"),
        _ => "due".to_owned(),
    }
}

pub(super) fn document(timer: &TimerEntry) -> Value {
    let (destination, topic) = timer.route.clone().unzip();
    let kind = if topic.is_some() { "event" } else { "job" };
    json!({
        "id": timer.id,
        "name": timer.name,
        "kind": kind,
        "consumer": timer.consumer,
        "destination": destination,
        "topic": topic,
        "event_id": timer.event_id,
        "payload_bytes": timer.payload_bytes,
        "due_at": due_at(timer),
        "overdue": timer.is_overdue(),
        "schedule": timer.schedule,
        "declared": timer.is_declared,
    })
}
