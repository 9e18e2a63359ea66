//! Tells what a dead letter waits for. Whether that needs an operator also depends on the time and on the workers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use maud::{Html, Output, ToHtml, html};
use sqlx::Pool;

use crate::amounts::count;
use crate::utc::{RelativeTime, now, utc};
use handstamp_flow::MAX_RELEASE_AGE;
use handstamp_flow::health::{is_long_gap, is_overdue};
use handstamp_inbox::api::Store;
use handstamp_inbox::calls;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::failure_jobs::{self, FailureJob};
use handstamp_inbox::failure::{Failure, Reason};
use handstamp_inbox::jobs::JobState;
use handstamp_inbox::status::heartbeats;
use handstamp_inbox::waiting::blockers::{self, Blocking};
use handstamp_inbox::waiting::{APPLIED_ELSEWHERE, WaitingRow, WaitingState};

/// What every page and command says of a call after that verdict.
pub(crate) const TOOK_EFFECT: &str = "took effect, as an operator has recorded; the handler's statements never ran, so those writes must be made by hand";

/// Returns a job's state in one word, which is also its value in JSON.
pub(crate) fn job_state(job: &WaitingRow) -> &'static str {
    job.job_state.map_or("", JobState::as_str)
}

/// Renders that word in the colour of its urgency.
pub(crate) fn state_badge(state: &str) -> Html {
    let colour = match state {
        "failed" | "stopped" => "error",
        "retrying" => "warning",
        "running" | "applied" => "ok",
        _ => "muted",
    };
    html! { span class={ "badge " (colour) } { (state) } }
}

fn is_delayed(job: &WaitingRow) -> bool {
    !job.is_due && !matches!(job.state, WaitingState::Leased | WaitingState::Closed)
}

/// A state for people, which may end with a time and with its place in a blocked key.
pub(crate) struct StateText {
    /// A job's state in one word, which precedes the text.
    job_state: Option<&'static str>,
    text: String,
    at: Option<i64>,
    /// The rows that wait for it, such as "2 jobs".
    blocks: Option<String>,
    blocked_by: Option<i64>,
    may_have_acted: bool,
}

impl Display for StateText {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.job_state.unwrap_or_default(), self.text)?;
        self.at.map_or(Ok(()), |at| write!(f, " at {}", utc(at)))?;
        if self.may_have_acted {
            f.write_str(", may have acted")?;
        }
        self.blocks.as_ref().map_or(Ok(()), |rows| write!(f, ", blocks {rows}"))?;
        self.blocked_by.map_or(Ok(()), |id| write!(f, ", blocked by dead letter {id}"))
    }
}

impl ToHtml for StateText {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            @if let Some(state) = self.job_state { (state_badge(state)) }
            // The badge sets the word off, so it needs no comma.
            (self.text.trim_start_matches(','))
            @if let Some(at) = self.at { " " (RelativeTime(at)) }
            @if self.may_have_acted { ", " span.error { "may have acted" } }
            @if let Some(rows) = &self.blocks { ", blocks " (rows) }
            @if let Some(id) = self.blocked_by { ", blocked by " a href={ "/letters/" (id) } { "dead letter " (id) } }
        });
    }
}

pub(crate) struct LetterStates {
    now: i64,
    /// The consumers without a running worker.
    unattended: BTreeSet<String>,
    blocking: BTreeMap<i64, Blocking>,
    /// The idempotency key of each row whose call may have taken effect, if the role can read them.
    in_doubt: Option<BTreeMap<i64, String>>,
    /// The failure job of the one row that is shown in full, if the role can look it up.
    pub(crate) failure_job: Option<FailureJob>,
}

impl LetterStates {
    /// Loads the facts that describe the rows `ids`.
    pub(crate) async fn load<DB: Store>(pool: &Pool<DB>, ids: Vec<i64>) -> Result<Self, Failure> {
        let blocking = blockers::look_up(pool, &ids).await?;
        let in_doubt = calls::rows_in_doubt(pool, &ids).await?;
        let mut consumers = consumers::list(pool).await?;
        // A role that may read dead letters need not be allowed to read heartbeats.
        let heartbeats = heartbeats::latest(pool).await;
        consumers.retain(|consumer| {
            heartbeats
                .as_ref()
                .is_ok_and(|all| !all.iter().any(|it| it.consumer == consumer.id && it.is_live()))
        });
        Ok(Self {
            now: now(),
            unattended: consumers.into_iter().map(|consumer| consumer.name).collect(),
            blocking,
            in_doubt,
            failure_job: None,
        })
    }

    /// Loads the facts for a row's own page.
    pub(crate) async fn load_one<DB: Store>(pool: &Pool<DB>, row: &WaitingRow) -> Result<Self, Failure> {
        let mut states = Self::load(pool, vec![row.id]).await?;
        if let Some(id) = &row.failure_job {
            // The page is useful without it, and a replay makes its own check.
            states.failure_job = failure_jobs::find(pool, id).await.ok();
        }
        Ok(states)
    }

    /// Returns the id of the row's failure job, with its state and the way to end it.
    pub(crate) fn describe_failure_job(&self, row: &WaitingRow) -> Option<String> {
        let Some(job) = &self.failure_job else { return row.failure_job.clone() };
        Some(match job.cancel_command() {
            Some(command) => format!("{job}; `{command}` ends it"),
            None => job.to_string(),
        })
    }

    pub(crate) fn failure_job_state(&self) -> Option<JobState> {
        self.failure_job.as_ref()?.state
    }

    pub(crate) fn blocking(&self, row: &WaitingRow) -> Blocking {
        self.blocking.get(&row.id).copied().unwrap_or_default()
    }

    pub(crate) fn may_have_acted(&self, row: &WaitingRow) -> Option<bool> {
        self.in_doubt.as_ref().map(|rows| rows.contains_key(&row.id) && !self.took_effect(row))
    }

    /// Returns whether an operator has closed the row with the verdict that it took effect.
    pub(crate) fn took_effect(&self, row: &WaitingRow) -> bool {
        // A worker that closes a row with this outcome also erases it, and deletes its lease.
        row.outcome.as_deref() == Some(APPLIED_ELSEWHERE)
            && (self.in_doubt.as_ref().is_some_and(|rows| rows.contains_key(&row.id))
                || (row.has_reason(Reason::TransactionEnded) && row.erased_at.is_none()))
    }

    /// Returns whether only an operator can tell if an open row has taken effect.
    pub(crate) fn needs_verdict(&self, row: &WaitingRow) -> bool {
        row.closed_at.is_none()
            && (self.may_have_acted(row) == Some(true) || row.has_reason(Reason::TransactionEnded))
    }

    /// Describes the row's external call, if that may have taken effect.
    pub(crate) fn open_call(&self, row: &WaitingRow) -> Option<String> {
        let key = self.in_doubt.as_ref()?.get(&row.id)?;
        if self.took_effect(row) {
            return Some(TOOK_EFFECT.to_owned());
        }
        Some(format!("may have taken effect; look up idempotency key `{key}` at the provider"))
    }

    pub(crate) fn needs_operator(&self, letter: &WaitingRow) -> bool {
        // Scripts replay or drop what this selects, so it leaves out a message that only lacks a worker.
        letter.needs_operator() || (letter.replay_at.is_none() && self.endless_wait(letter).is_some())
    }

    /// Returns whether another build may run a dead letter before an operator does.
    pub(crate) fn awaits_deploy(&self, letter: &WaitingRow) -> bool {
        let age = Duration::from_secs(self.now.saturating_sub(letter.parked_at).try_into().unwrap_or(0));
        letter.awaits_deploy
            && letter.state == WaitingState::Dead
            && letter.failure_job.is_none()
            && letter.overtaken == 0
            && age < Duration::from(MAX_RELEASE_AGE)
    }

    /// Returns a dead letter's state for display.
    pub(crate) fn describe(&self, letter: &WaitingRow) -> StateText {
        let (text, at) = match (self.endless_wait(letter), letter.closed_at, letter.retry_at()) {
            (Some(cause), ..) => (format!("needs you: {cause}"), None),
            _ if letter.is_job() => return self.describe_job(letter),
            (_, Some(_), _) => {
                let erased = if letter.erased_at.is_some() { ", erased" } else { "" };
                let outcome =
                    if self.took_effect(letter) { Some("took effect") } else { letter.outcome.as_deref() };
                (format!("{}{erased}", outcome.unwrap_or("closed")), None)
            }
            (.., Some(at)) => ("will be retried".to_owned(), Some(at)),
            _ if letter.replay_at.is_some() => ("to be replayed".to_owned(), None),
            _ if self.awaits_deploy(letter) => ("needs you or a deploy".to_owned(), None),
            _ if letter.needs_operator() => ("needs you".to_owned(), None),
            _ if self.blocking(letter).blocked_by.is_some() => ("waiting".to_owned(), None),
            _ => ("waits for an earlier message".to_owned(), None),
        };
        self.state_text(letter, text, at)
    }

    /// Returns a job's state for display, in the same words before and after it was parked.
    pub(crate) fn describe_job(&self, job: &WaitingRow) -> StateText {
        if let Some(cause) = self.endless_wait(job) {
            return self.state_text(job, format!("needs you: {cause}"), None);
        }
        let at = job.replay_at.filter(|_| is_delayed(job));
        let text = if at.is_some() { ", runs" } else { "" };
        StateText { job_state: Some(job_state(job)), ..self.state_text(job, text.to_owned(), at) }
    }

    fn state_text(&self, row: &WaitingRow, text: String, at: Option<i64>) -> StateText {
        let Blocking { blocks, blocked_by } = self.blocking(row);
        let noun = if row.began_as_job() { "job" } else { "message" };
        let may_have_acted = self.may_have_acted(row) == Some(true);
        StateText {
            job_state: None,
            text,
            at,
            blocks: (blocks > 0).then(|| count(blocks, noun)),
            blocked_by,
            may_have_acted,
        }
    }

    fn endless_wait(&self, letter: &WaitingRow) -> Option<&'static str> {
        match letter.replay_at {
            _ if letter.closed_at.is_some() => None,
            Some(due) => (is_overdue(self.now - due) && self.unattended.contains(&letter.consumer))
                .then_some("no worker is running"),
            None => (letter.reason == Reason::Early.as_str() && is_long_gap(self.now - letter.parked_at))
                .then_some("a version is missing"),
        }
    }
}
