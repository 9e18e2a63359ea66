//! The list of events that are not yet published.

use axum::extract::{Query, State};
use maud::html;
use serde::Deserialize;

use super::context::SharedContext;
use super::format::{RelativeTime, count, prose, short_key};
use super::layout::Page;
use super::letters::consumer_select;
use crate::printable::one_line;
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox::admin::OutboxFilter;
use handstamp_inbox::{consumers, outbox};

const MAX_EVENTS: u16 = 200;
const TEXT_WIDTH: usize = 500;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct OutboxQuery {
    consumer: String,
    /// Shows only refused events if it is not empty.
    refused: String,
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<OutboxQuery>,
) -> Result<Page, Page> {
    let filter = OutboxFilter {
        consumer: Some(query.consumer.clone()).filter(|name| !name.is_empty()),
        refused_only: !query.refused.is_empty(),
        ..OutboxFilter::default()
    };
    let consumers = consumers::list(&context.pool).await?;
    let events = outbox::admin::list(&context.pool, &filter, MAX_EVENTS.into()).await?;
    let body = html! {
        h1 { "Outbox" }
        form.card {
            (consumer_select(&consumers, &query.consumer))
            label { input type="checkbox" name="refused" value="1" checked[filter.refused_only]; " Refused only" }
            button { "Filter" }
        }
        div.heading {
            h2 { @if events.len() == usize::from(MAX_EVENTS) { "The oldest " } (count(events.len(), "unpublished event")) }
        }
        @if events.iter().any(|event| event.retry_at.is_some()) {
            p {
                "A refused event blocks later events with the same topic and message key. Fix the cause and run "
                code { "handstamp outbox retry ID" } ", or discard it with " code { "handstamp outbox drop ID" } "."
            }
        }
        @if !events.is_empty() {
            div.card.scroll { table.stacked {
                thead { tr { @for name in ["ID", "Consumer", "Via", "Topic", "Message key", "Written", "State"] { th { (name) } } } }
                tbody { @for event in &events { tr {
                    td data-label="ID" { (event.id) }
                    td data-label="Consumer" { (event.consumer) }
                    td data-label="Via" { (event.destination) }
                    td data-label="Topic" { (one_line(&event.topic, TEXT_WIDTH)) }
                    td data-label="Message key" { (short_key(event.key.as_deref())) }
                    td data-label="Written" { (RelativeTime(event.written_at)) }
                    td.wrap data-label="State" {
                        span.error[event.retry_at.is_some()] { (event.state()) }
                        @if let Some(error) = &event.error { ": " (prose(&one_line(error, TEXT_WIDTH))) }
                        @else if let Some(id) = event.blocked_by { " by event " (id) }
                    }
                } } }
            } }
        }
    };
    Ok(Page::new("/outbox", "Outbox", body))
}
