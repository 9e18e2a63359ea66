//! The search for everything that has one name, like `handstamp find`.

use axum::extract::{Query, State};
use maud::{Html, html};
use serde::Deserialize;

use super::context::SharedContext;
use super::format::{prose, url};
use super::layout::Page;
use crate::find::{Found, NOT_FOUND};
use handstamp_inbox::api::Store;

const MAX_ROWS: u32 = 200;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct FindQuery {
    key: String,
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<FindQuery>,
) -> Result<Page, Page> {
    let key = query.key.trim();
    let results = if key.is_empty() {
        html! {}
    } else {
        results(key, &Found::of(&context.pool, key, MAX_ROWS).await?)
    };
    let body = html! {
        h1 { "Search" }
        form.card {
            label { "Key, id, timer or tenant " input name="key" type="search" value=(key) size="38" required; }
            button.primary { "Find" }
        }
        (results)
    };
    Ok(Page::new("/find", "Search", body))
}

fn results(key: &str, found: &Found) -> Html {
    let rows = found.rows.iter().map(|row| format!("/letters/{}", row.id));
    let timers = found.outgoing.timers.iter().map(|timer| format!("/timers/{}", timer.id));
    let events = found.outgoing.events.iter().map(|_| "/outbox".to_owned());
    let applied =
        found.applied.iter().map(|(consumer, _)| url("/keys", &[("consumer", consumer), ("key", key)]));
    let lines: Vec<_> = found.lines().zip(rows.chain(timers).chain(events).chain(applied)).collect();
    html! {
        @if lines.is_empty() {
            p { "Nothing was found: " (NOT_FOUND) "." }
            p { a href=(url("/keys", &[("key", key)])) { "See why an event key may be missing" } }
        } @else {
            div.card.scroll { table.stacked {
                thead { tr { @for name in ["Row", "For", "Time", "State", "Error"] { th { (name) } } } }
                tbody { @for ([kind, id, target, time, state, error], page) in &lines { tr {
                    td.flows { a href=(page) { (kind) @if kind == "job" { " in row" } " " (id) } }
                    td.flows data-label="For" { (target) }
                    td data-label="Time" { (time) }
                    td.flows data-label="State" { (state) }
                    td.wrap data-label="Error" { (prose(error)) }
                } } }
            } }
        }
        @if found.is_cut { p.warning { "Only the first " (MAX_ROWS) " of each kind are shown. " code { "handstamp find" } " lists more." } }
    }
}
