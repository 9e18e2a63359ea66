//! Finds what the database has under one name.

use clap::Args;
use serde_json::json;
use sqlx::Pool;

use crate::dlq::{self, LetterStates, last_error};
use crate::error::CliError;
use crate::keys::search;
use crate::printable::short_error;
use crate::utc::utc;
use crate::{database, outbox, output, timers};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::{self, Selection};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::outbox::admin::{self as events, OutboxEntry, OutboxFilter};
use handstamp_inbox::timers::admin::{self as stored_timers, TimerEntry, TimerFilter};
use handstamp_inbox::waiting::WaitingRow;

pub(crate) const NOT_FOUND: &str = "no dead letter, job or timer has this message key, job key, job id, event key, timer name or \
    tenant; no unsent event has this message key; and no inbox has this event key. Letter case counts, and a message that \
    has applied leaves only its event key";

/// Find the dead letters, jobs, timers, unsent events and applied events that have a name, across all consumers
///
/// A message that has applied leaves only its event key.
#[derive(Debug, Args)]
pub(super) struct Find {
    /// A message key, job key, job id, event key, timer name or tenant, as the lists print it
    key: String,
    /// Maximum number of rows of each kind
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The timers and events of a key, whose contents last until they fire or are sent.
#[derive(Default)]
pub(crate) struct Outgoing {
    pub(crate) timers: Vec<TimerEntry>,
    pub(crate) events: Vec<OutboxEntry>,
}

impl Outgoing {
    /// With a `consumer`, leaves out the jobs for others and the events that they have published.
    pub(crate) async fn of<DB: Store>(
        pool: &Pool<DB>,
        key: &str,
        consumer: Option<&str>,
        limit: u32,
    ) -> Result<Self, Failure> {
        let (key, consumer) = (Some(key.to_owned()), consumer.map(str::to_owned));
        let timers = TimerFilter { key: key.clone(), ..TimerFilter::default() };
        // A timer becomes an event, so this order misses none that fires in between.
        let mut timers = stored_timers::list(pool, &timers, limit).await?;
        timers.retain(|timer| consumer.is_none() || timer.route.is_some() || timer.consumer == consumer);
        let events =
            events::list(pool, &OutboxFilter { key, consumer, ..OutboxFilter::default() }, limit).await?;
        Ok(Self { timers, events })
    }
}

/// The oldest rows of each kind that have a key.
pub(crate) struct Found {
    /// Dead letters, jobs and stored messages. Open ones come first.
    pub(crate) rows: Vec<WaitingRow>,
    pub(crate) states: LetterStates,
    pub(crate) outgoing: Outgoing,
    /// The consumers whose inboxes have it as an event key, and when each applied it, in Unix seconds.
    pub(crate) applied: Vec<(String, i64)>,
    pub(crate) is_cut: bool,
}

impl Found {
    pub(crate) async fn of<DB: Store>(pool: &Pool<DB>, key: &str, limit: u32) -> Result<Self, Failure> {
        let mut outgoing = Outgoing::of(pool, key, None, limit.saturating_add(1)).await?;
        let (name, any) = (Some(key.to_owned()), TimerFilter::default);
        for filter in [
            TimerFilter { name: name.clone(), ..any() },
            TimerFilter { event_id: name.clone(), ..any() },
            TimerFilter { tenant: name, ..any() },
        ] {
            outgoing.timers.extend(stored_timers::list(pool, &filter, limit.saturating_add(1)).await?);
        }
        outgoing.timers.sort_by(|one, other| (one.due_ms, &one.id).cmp(&(other.due_ms, &other.id)));
        outgoing.timers.dedup_by(|one, other| one.id == other.id);
        let (mut letters, mut applied) = (Vec::new(), Vec::new());
        for consumer in consumers::list(pool).await? {
            // Text that is no key of one consumer may be one of another.
            let candidates = search::candidates(&consumer, key, None).unwrap_or_default();
            for (_, status) in search::find(pool, consumer.id, &candidates).await? {
                applied.extend(status.processed_at.map(|at| (consumer.name.clone(), at.unix())));
                letters.extend(status.letters.iter().map(|letter| letter.id));
            }
        }
        let matching = dead_letters::search::matching(pool, key, limit.saturating_add(1)).await?;
        letters.retain(|id| !matching.contains(id));
        letters.extend(matching);
        let most = limit as usize;
        let is_cut = letters.len().max(outgoing.timers.len()).max(outgoing.events.len()) > most;
        letters.truncate(most);
        outgoing.timers.truncate(most);
        outgoing.events.truncate(most);
        let selection = Selection { letters, closed: true, ..Selection::default() };
        // An empty list would select every dead letter.
        let mut rows = if selection.letters.is_empty() {
            Vec::new()
        } else {
            dead_letters::summaries(pool, &selection, limit).await?
        };
        rows.sort_by_key(|row| (row.closed_at.is_some(), row.id));
        Ok(Self {
            rows,
            states: LetterStates::load(pool, selection.letters).await?,
            outgoing,
            applied,
            is_cut,
        })
    }

    /// Returns each row's kind, id, recipient, time, state and error.
    pub(crate) fn lines(&self) -> impl Iterator<Item = [String; 6]> {
        let rows = self.rows.iter().map(|row| {
            let (kind, state) = match (row.began_as_job(), row.closed_at) {
                (true, None) => ("job", self.states.describe_job(row)),
                (true, Some(_)) => ("job", self.states.describe(row)),
                (false, _) => {
                    (if row.has_failed() { "dead letter" } else { "message" }, self.states.describe(row))
                }
            };
            let error = if row.has_failed() || row.was_tried() {
                short_error(last_error(row))
            } else {
                String::new()
            };
            [
                kind.to_owned(),
                row.id.to_string(),
                row.consumer.clone(),
                utc(row.parked_at),
                state.to_string(),
                error,
            ]
        });
        let timers = self.outgoing.timers.iter().map(|timer| {
            let (target, due, state) = (timers::target(timer), timers::due_at(timer), timers::state(timer));
            ["timer".to_owned(), timer.id.clone(), target, due, state, String::new()]
        });
        let events = self.outgoing.events.iter().map(|event| {
            let (id, target) =
                (event.id.to_string(), short_error(&format!("{} via {}", event.topic, event.destination)));
            let error = short_error(event.error.as_deref().unwrap_or_default());
            ["unsent event".to_owned(), id, target, utc(event.written_at), event.state().to_owned(), error]
        });
        let applied = self.applied.iter().map(|(consumer, at)| {
            [
                "event key".to_owned(),
                String::new(),
                consumer.clone(),
                utc(*at),
                "applied".to_owned(),
                String::new(),
            ]
        });
        rows.chain(timers).chain(events).chain(applied)
    }
}

impl database::Command for Find {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        let found = Found::of(pool, &self.key, self.limit).await?;
        if self.json {
            return output::json(&json!({
                "dead_letters": found.rows.iter().map(|row| dlq::document(row, &found.states)).collect::<Vec<_>>(),
                "timers": found.outgoing.timers.iter().map(timers::document).collect::<Vec<_>>(),
                "events": found.outgoing.events.iter().map(outbox::format::document).collect::<Vec<_>>(),
                "applied": found.applied.iter().map(|(consumer, at)| json!({ "consumer": consumer, "since": utc(*at) })).collect::<Vec<_>>(),
                "truncated": found.is_cut,
            }));
        }
        let mut table = output::table(["kind", "id", "for", "time", "state", "error"]);
        output::table_or(table.add_rows(found.lines()), NOT_FOUND)?;
        if found.is_cut {
            output::text(format_args!(
                "… and more; use --limit {} to see more rows",
                self.limit.saturating_mul(2)
            ))?;
        }
        Ok(())
    }
}
