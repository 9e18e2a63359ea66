//! Looks up an idempotency key, like `handstamp seen`, in one consumer or all of them.

use axum::extract::{Query, State};
use clap::ValueEnum;
use maud::{Html, html};
use serde::Deserialize;
use sqlx::Pool;

use super::context::SharedContext;
use super::format::prose;
use super::layout::Page;
use super::letters::consumer_select;
use crate::dlq::LetterStates;
use crate::keys::{KeyEncoding, absence, search};
use crate::utc::RelativeTime;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::failure::{Failure, Reason};

/// The values of `seen --as`, and their labels.
const FORMATS: [(&str, &str); 5] = [
    ("", "Automatic"),
    ("text", "Text"),
    ("uuid", "UUID"),
    ("bytes", "Bytes (hex)"),
    ("stored", "Stored form (hex)"),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct KeyQuery {
    key: String,
    consumer: String,
    #[serde(rename = "as")]
    format: String,
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<KeyQuery>,
) -> Result<Page, Page> {
    let consumers = consumers::list(&context.pool).await?;
    let mut results = Vec::new();
    for consumer in &consumers {
        if !query.key.is_empty() && (query.consumer.is_empty() || query.consumer == consumer.name) {
            results.push((consumer, look_up(&context.pool, consumer, &query).await?));
        }
    }
    let body = html! {
        h1 { "Event key" }
        p.muted { "Find out whether an event was applied. Join the parts of a composite key with " code { "/" } "." }
        form.card {
            label { "Event key " input name="key" value=(query.key) size="38" required; }
            (consumer_select(&consumers, &query.consumer))
            label {
                "Format "
                select name="as" { @for (value, label) in FORMATS { option value=(value) selected[value == query.format] { (label) } } }
            }
            button.primary { "Look up" }
        }
        @if query.key != query.key.trim() { p.warning { "The key starts or ends with whitespace, which counts as part of it." } }
        @if !results.is_empty() {
            div.card.scroll { table {
                thead { tr { th { "Consumer" } th { "Result" } th { "Key definition" } } }
                tbody { @for (consumer, result) in results { tr {
                    td { (consumer.name) } td.wrap { (result) } td { code { (consumer.key_definition) } }
                } } }
            } }
        } @else if !query.key.is_empty() { p { "No matching consumer is registered." } }
    };
    Ok(Page::new("/find", "Event key", body))
}

async fn look_up<DB: Store>(pool: &Pool<DB>, consumer: &Consumer, query: &KeyQuery) -> Result<Html, Failure> {
    let candidates =
        match search::candidates(consumer, &query.key, KeyEncoding::from_str(&query.format, true).ok()) {
            Ok(candidates) => candidates,
            Err(error) => return Ok(html! { span.badge.muted { "Invalid key" } " " (error) }),
        };
    let found = search::find(pool, consumer.id, &candidates).await?;
    let letters: Vec<_> =
        found.iter().flat_map(|(_, known)| &known.letters).map(|letter| letter.id).collect();
    let states = LetterStates::load(pool, letters).await?;
    let explanations = absence::explanations(pool, consumer).await?;
    let not_found = html! {
        span.badge.muted { "Not found" }
        @if !explanations.is_empty() { " But " (prose(&explanations.join("; "))) "." }
    };
    Ok(html! {
        @if found.is_empty() { (not_found) }
        @for (key, known) in &found {
            @if found.len() > 1 { div.muted { "Stored as " code { (hex::encode(key)) } } }
            @if let Some(at) = known.processed_at {
                span.badge.ok { "Processed" } " " (RelativeTime(at.unix())) ". A redelivery is skipped."
            } @else if let Some(letter) = known.open().next() {
                span.badge.warning { @if letter.has_reason(Reason::Stored) { "Queued" } @else { "Parked" } }
            } @else if let Some(ending) = absence::ending(known, &states) {
                span.badge.muted { "Closed" } " It has no key in the inbox: " (ending) "."
            } @else {
                (not_found)
            }
            @for letter in &known.letters {
                div { a href={ "/letters/" (letter.id) } { "Dead letter " (letter.id) } ": " (letter.reason) ", " (states.describe(letter)) }
            }
        }
    })
}
