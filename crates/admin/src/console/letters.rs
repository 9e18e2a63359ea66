//! The list of dead letters, grouped by error.

use axum::extract::{Query, State};
use maud::{Html, html};
use serde::Deserialize;
use sqlx::Pool;

use super::bulk_actions::buttons;
use super::contents::excerpt;
use super::context::SharedContext;
use super::format::{count, failure_job_notice, number, short_event_key, short_key};
use super::grouping::group;
use super::layout::Page;
use crate::dlq::{LetterStates, Submission, event_key, origin};
use crate::utc::RelativeTime;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::dead_letters::{self, Selection, failure_jobs};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::outbox::admin::APPLICATION;
use handstamp_inbox::waiting::{SUMMARY_BYTES, WaitingRow};

/// How many of the newest dead letters are searched.
const MAX_LETTERS: u16 = 1_000;
/// How many rows of a group are visible before it is expanded.
const PREVIEW_ROWS: usize = 5;

/// The search form. An empty field matches everything.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LetterQuery {
    consumer: String,
    reason: String,
    tenant: String,
    /// Text in the error, the keys, the headers or the payload.
    text: String,
    /// Includes closed dead letters if it is not empty.
    all: String,
}

impl LetterQuery {
    fn selection(&self) -> Selection {
        let given = |field: &str| (!field.trim().is_empty()).then(|| field.trim().to_owned());
        Selection {
            consumer: given(&self.consumer),
            reason: given(&self.reason.to_lowercase()),
            tenant: given(&self.tenant),
            closed: !self.all.is_empty(),
            ..Selection::default()
        }
    }

    fn matches(&self, letter: &WaitingRow) -> bool {
        // The table shortens a long key.
        let text = self.text.trim().trim_end_matches('…').to_lowercase();
        let has = |bytes: &[u8]| String::from_utf8_lossy(bytes).to_lowercase().contains(&text);
        has(letter.error.as_bytes())
            || letter.replay_error.as_ref().is_some_and(|error| has(error.as_bytes()))
            || letter.event_key.as_deref().is_some_and(|key| has(event_key(key).as_bytes()))
            || letter
                .message_key
                .as_deref()
                .is_some_and(|key| has(key) || has(key_names::name(key).as_bytes()))
            || letter.payload.as_deref().is_some_and(has)
            || letter.headers.iter().any(|(name, value)| has(name) || value.is_some_and(has))
    }

    /// Searches the rest of a summary's payload, so that only one is in memory at a time.
    async fn matches_long_payload<DB: Store>(
        &self,
        pool: &Pool<DB>,
        summary: &WaitingRow,
    ) -> Result<bool, Failure> {
        if summary.payload.as_ref().is_none_or(|start| start.len() < SUMMARY_BYTES) {
            return Ok(false);
        }
        let selection = Selection { letters: vec![summary.id], closed: true, ..Selection::default() };
        Ok(dead_letters::select(pool, &selection, 1).await?.iter().any(|letter| self.matches(letter)))
    }
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<LetterQuery>,
) -> Result<Page, Page> {
    let consumers = consumers::list(&context.pool).await?;
    let newest = dead_letters::summaries(&context.pool, &query.selection(), MAX_LETTERS.into()).await?;
    let (is_truncated, mut letters) = (newest.len() == usize::from(MAX_LETTERS), Vec::new());
    for letter in newest {
        if query.matches(&letter) || query.matches_long_payload(&context.pool, &letter).await? {
            letters.push(letter);
        }
    }
    let groups = group(&letters);
    let ids: Vec<_> = letters.iter().map(|letter| letter.id).collect();
    let expected = failure_jobs::expected(&context.pool, &ids).await?;
    let states = LetterStates::load(&context.pool, ids).await?;
    let body = html! {
        h1 { "Dead letters" }
        form.card {
            (consumer_select(&consumers, &query.consumer))
            label { "Reason " input name="reason" value=(query.reason) size="10"; }
            label { "Tenant " input name="tenant" value=(query.tenant) size="10"; }
            label { "Text " input name="text" type="search" value=(query.text) placeholder="error, key or payload"; }
            label { input type="checkbox" name="all" value="1" checked[!query.all.is_empty()]; " Include closed" }
            button { "Search" }
        }
        div.heading {
            h2 { (number(letters.len())) " found" }
            div.heading.end {
                @if groups.len() > 1 {
                    (buttons(" all", &Vec::from_iter(&letters), &states))
                }
            }
        }
        (failure_job_notice(Submission::OnEnd, expected.as_ref()))
        @if is_truncated {
            p.warning {
                "Only the newest " (number(MAX_LETTERS)) " were searched. Filter by consumer or reason, or use "
                code { "handstamp dlq replay --consumer NAME --yes" } " to replay more at once."
            }
        }
        @for group in &groups {
            @let (preview, rest) = group.letters.split_at(group.letters.len().min(PREVIEW_ROWS));
            section.card {
                div.heading {
                    div.grow {
                        h3 { (group.error) }
                        span.muted { (count(group.letters.len(), "dead letter")) " · " (group.consumer) " · " (group.reason) }
                    }
                    (buttons("", &group.letters, &states))
                }
                (table(preview, &states))
                @if !rest.is_empty() { details { summary { (rest.len()) " more" } (table(rest, &states)) } }
            }
        }
    };
    Ok(Page::new("/letters", "Dead letters", body))
}

/// Renders the consumer field of a search form.
pub(super) fn consumer_select(consumers: &[Consumer], selected: &str) -> Html {
    html! {
        label {
            "Consumer "
            select name="consumer" {
                option value="" { "All" }
                @for consumer in consumers { option selected[consumer.name == selected] { (consumer.name) } }
                @if selected == APPLICATION { option selected { (APPLICATION) } }
            }
        }
    }
}

pub(super) fn table(letters: &[&WaitingRow], states: &LetterStates) -> Html {
    html! {
        div.scroll { table.stacked.letters {
            thead { tr { @for name in ["ID", "Event key", "Message key", "Source", "Parked", "State"] { th { (name) } } } }
            tbody { @for letter in letters { tr {
                td data-label="ID" { a href={ "/letters/" (letter.id) } { (letter.id) } }
                td data-label="Event key" {
                    @if let Some(id) = letter.job_id() {
                        span.muted { "job " } (excerpt(id.as_bytes()))
                    } @else { (short_event_key(letter.event_key.as_deref())) }
                }
                td data-label="Message key" { (short_key(letter.message_key.as_deref())) }
                td data-label="Source" { (origin(letter)) }
                td data-label="Parked" { (RelativeTime(letter.parked_at)) }
                td data-label="State" { (states.describe(letter)) }
            } } }
        } }
    }
}
