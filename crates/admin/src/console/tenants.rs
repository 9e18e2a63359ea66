//! The list of the tenants that wait longest.

use axum::extract::State;
use maud::html;

use super::contents::excerpt;
use super::context::SharedContext;
use super::format::{number, url};
use super::layout::Page;
use crate::tenants::EMPTY;
use crate::utc::span;
use handstamp_inbox::api::Store;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::waiting::tenants;

const MAX_TENANTS: u16 = 100;

pub(super) async fn show<DB: Store>(State(context): SharedContext<DB>) -> Result<Page, Page> {
    let found = tenants::longest_waiting(&context.pool, None, MAX_TENANTS.into()).await?;
    let body = html! {
        h1 { "Tenants" }
        @if found.is_empty() {
            p.muted { "There is nothing to show: " (EMPTY) "." }
        } @else {
            div.card.scroll { table.stacked {
                thead { tr {
                    @for name in ["Tenant", "Consumer", "Longest wait", "Waiting", "Running", "Retrying", "Parked", "Show"] { th { (name) } }
                } }
                tbody { @for backlog in &found { tr {
                    @let name = key_names::name(&backlog.tenant);
                    @let query = [("consumer", backlog.consumer.as_str()), ("tenant", name.as_str())];
                    td { (excerpt(name.as_bytes())) }
                    td data-label="Consumer" { (backlog.consumer) }
                    td data-label="Longest wait" { (backlog.waited_seconds.map_or_default(span)) }
                    td data-label="Waiting" { (number(backlog.waiting)) }
                    td data-label="Running" { (number(backlog.running)) }
                    td data-label="Retrying" { (number(backlog.retrying)) }
                    td data-label="Parked" { (number(backlog.parked)) }
                    td data-label="Show" {
                        a href=(url("/jobs", &query)) { "jobs" } " · "
                        a href=(url("/letters", &[query[0], query[1], ("reason", "stored")])) { "stored messages" } " · "
                        a href=(url("/letters", &query)) { "dead letters" }
                    }
                } } }
            } }
        }
        @if found.len() == usize::from(MAX_TENANTS) {
            p.muted { "Only the first " (MAX_TENANTS) " are shown. " code { "handstamp tenants --limit" } " lists more." }
        }
    };
    Ok(Page::new("/tenants", "Tenants", body))
}
