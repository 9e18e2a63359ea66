//! The list of waiting timers.

use axum::extract::{Query, RawQuery, State};
use axum::http::HeaderMap;
use maud::html;
use serde::Deserialize;

use super::access::Permission;
use super::actions::unlock_form;
use super::context::SharedContext;
use super::format::count;
use super::layout::Page;
use super::letters::consumer_select;
use crate::timers;
use handstamp_inbox::store::timers::admin::{self, TimerFilter};
use handstamp_inbox::store::{Store, consumers};

const MAX_TIMERS: u16 = 200;

/// The search form. An empty field matches everything.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TimerQuery {
    consumer: String,
    topic: String,
    name: String,
    overdue: String,
}

impl TimerQuery {
    fn filter(&self) -> TimerFilter {
        let given = |field: &str| (!field.is_empty()).then(|| field.to_owned());
        TimerFilter {
            ids: Vec::new(),
            name: given(&self.name),
            consumer: given(&self.consumer),
            topic: given(&self.topic),
            overdue_only: !self.overdue.is_empty(),
        }
    }
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<TimerQuery>,
    RawQuery(search): RawQuery,
    headers: HeaderMap,
) -> Result<Page, Page> {
    let consumers = consumers::list(&context.pool).await?;
    let found = admin::list(&context.pool, &query.filter(), MAX_TIMERS.into()).await?;
    let (permission, search) = (context.permission(&headers), search.unwrap_or_default());
    let body = html! {
        h1 { "Timers" }
        form.card {
            (consumer_select(&consumers, &query.consumer))
            label { "Topic " input name="topic" value=(query.topic) size="12"; }
            label { "Name " input name="name" value=(query.name) placeholder="exact name"; }
            label { input type="checkbox" name="overdue" value="1" checked[!query.overdue.is_empty()]; " Overdue only" }
            button { "Filter" }
        }
        div.heading {
            h2 { @if found.len() == usize::from(MAX_TIMERS) { "The next " } (count(found.len(), "timer")) }
            @if !found.is_empty() { div.end { (unlock_form(permission, "timers", &search)) } }
        }
        @if !found.is_empty() {
            div.card.scroll { table.stacked {
                thead { tr {
                    @for name in ["Name or ID", "Sends", "Due", "State"] { th { (name) } }
                    @if permission == Permission::Write { th { "Action" } }
                } }
                tbody { @for timer in &found { tr {
                    td.wrap { @if timer.name.is_some() { (timers::name(timer)) } @else { span.muted { (timer.id) } } }
                    td.wrap data-label="Sends" { (timers::target(timer)) }
                    td data-label="Due" { (timers::due_at(timer)) }
                    td data-label="State" { span.warning[timer.is_overdue()] { (timers::state(timer)) } }
                    @if permission == Permission::Write && timer.is_declared {
                        td { span.muted title=(timers::DECLARED) { "Declared in code" } }
                    } @else if permission == Permission::Write {
                        td { form method="post" action="/timers/cancel" {
                            input type="hidden" name="search" value=(search);
                            button.error name="id" value=(timer.id) { "Cancel permanently" }
                        } }
                    }
                } } }
            } }
        }
    };
    Ok(Page::new("/timers", "Timers", body))
}
