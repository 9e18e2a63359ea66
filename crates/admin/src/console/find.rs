//! Everything that has one message key, like `handstamp find`.

use axum::extract::{Query, State};
use maud::{Html, html};
use serde::Deserialize;

use super::context::SharedContext;
use super::format::prose;
use super::layout::Page;
use crate::find::Found;
use handstamp_inbox::api::Store;

const MAX_ROWS: u32 = 200;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct FindQuery {
    key: String,
}

pub(super) fn form(key: &str) -> Html {
    html! {
        form.card action="/find" {
            label { "Message key " input name="key" value=(key) size="38" required; }
            button.primary { "Find" }
        }
    }
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<FindQuery>,
) -> Result<Page, Page> {
    let key = query.key.trim();
    let results = if key.is_empty() {
        html! {}
    } else {
        results(&Found::of(&context.pool, key, MAX_ROWS).await?)
    };
    Ok(Page::new("/keys", "Message key", html! { h1 { "Message key" } (form(key)) (results) }))
}

fn results(found: &Found) -> Html {
    let rows = found.rows.iter().map(|row| format!("/letters/{}", row.id));
    let timers = found.outgoing.timers.iter().map(|timer| format!("/timers/{}", timer.id));
    let events = found.outgoing.events.iter().map(|_| "/outbox".to_owned());
    let lines: Vec<_> = found.lines().zip(rows.chain(timers).chain(events)).collect();
    html! {
        @if lines.is_empty() {
            p { "No dead letter, job, timer or unsent event has this key, whose letter case counts. A message that has applied leaves only its " a href="/keys" { "event key" } "." }
        } @else {
            div.card.scroll { table.stacked {
                thead { tr { @for name in ["Row", "For", "Time", "State", "Error"] { th { (name) } } } }
                tbody { @for ([kind, id, target, time, state, error], page) in &lines { tr {
                    td { a href=(page) { (kind) " " (id) } }
                    td data-label="For" { (target) }
                    td data-label="Time" { (time) }
                    td data-label="State" { (state) }
                    td.wrap data-label="Error" { (prose(error)) }
                } } }
            } }
        }
        @if found.is_cut { p.warning { "Only the first " (MAX_ROWS) " of each kind are shown. " code { "handstamp find" } " lists more." } }
    }
}
