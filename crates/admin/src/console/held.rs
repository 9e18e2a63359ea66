//! The message keys that a dead letter holds.

use axum::extract::{Query, State};
use maud::{Html, html};
use serde::Deserialize;

use super::context::SharedContext;
use super::format::{number, prose, short_key, url};
use super::layout::Page;
use super::letters::consumer_select;
use super::submission::id_field;
use crate::dlq::{LetterStates, last_error};
use crate::printable::short_error;
use crate::utc::RelativeTime;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::held_keys::{self, HeldKey};
use handstamp_inbox::dead_letters::replay_plan::needs_request;
use handstamp_inbox::failure::Reason;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::waiting::WaitingRow;

const MAX_KEYS: u16 = 200;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct HeldQuery {
    consumer: String,
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<HeldQuery>,
) -> Result<Page, Page> {
    let consumers = consumers::list(&context.pool).await?;
    let consumer = Some(query.consumer.as_str()).filter(|name| !name.is_empty());
    let keys = held_keys::list(&context.pool, consumer, MAX_KEYS.into()).await?;
    let states = LetterStates::load(&context.pool, keys.iter().map(|key| key.cause.id).collect()).await?;
    let body = html! {
        h1 { "Held keys" }
        p.muted { "Later messages with these keys wait for a dead letter. Retry or drop it, and they run in order." }
        form.card { (consumer_select(&consumers, &query.consumer)) button { "Search" } }
        @if keys.is_empty() { p { "No message key is held." } } @else {
            div.card.scroll { table.stacked {
                thead { tr { @for name in ["Message key", "Consumer", "Waiting", "Since", "Cause", "Action"] { th { (name) } } } }
                tbody { @for HeldKey { cause, waiting } in &keys { tr {
                    td data-label="Message key" {
                        @if let Some(key) = &cause.message_key {
                            a href=(url("/find", &[("key", &key_names::name(key))])) { (short_key(Some(key))) }
                        } @else { "none" }
                    }
                    td data-label="Consumer" { (cause.consumer) }
                    td data-label="Waiting" { (number(*waiting)) }
                    td data-label="Since" { (RelativeTime(cause.parked_at)) }
                    td.wrap data-label="Cause" {
                        a href={ "/letters/" (cause.id) } { (cause.reason) } ": " (prose(&short_error(last_error(cause))))
                        div.muted { (states.describe(cause)) }
                    }
                    td { (actions(cause, &states)) }
                } } }
            } }
        }
        @if keys.len() == usize::from(MAX_KEYS) {
            p.warning { "These are the " (MAX_KEYS) " keys with the most waiting messages. " a href="/find" { "Search" } " for another." }
        }
    };
    Ok(Page::new("/held", "Held keys", body))
}

/// A retry by id confirms that an effect may be repeated, so only a dead letter's own page offers it in that case.
fn actions(cause: &WaitingRow, states: &LetterStates) -> Html {
    let needs_check = (needs_request(&cause.reason) && !cause.has_reason(Reason::Rejected))
        || cause.failure_job.is_some()
        || states.may_have_acted(cause) != Some(false);
    html! {
        @if needs_check { a href={ "/letters/" (cause.id) } { "Check it first" } } @else {
            div.heading {
                form method="post" action={ "/letters/" (cause.id) "/replay" } { (id_field()) button.primary { "Retry" } }
                form.action action="/letters/drop" { button.error name="ids" value=(cause.id) { "Drop…" } }
            }
        }
    }
}
