//! The list of waiting timers, and the page of one.

use axum::extract::{Path, Query, RawQuery, State};
use axum::http::StatusCode;
use maud::{Html, html};
use serde::Deserialize;
use sqlx::Pool;

use super::actions::list_url;
use super::contents::{excerpt, header_rows, payload_view};
use super::context::SharedContext;
use super::format::{count, now};
use super::layout::Page;
use super::letters::consumer_select;
use super::questions::Question;
use super::submission::id_field;
use crate::timers;
use crate::utc::utc;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::dead_letters::failure_jobs;
use handstamp_inbox::keys::key_names;
use handstamp_inbox::timers::admin::{TimerEntry, TimerFilter};

const MAX_TIMERS: u16 = 200;
pub(super) const GONE: &str = "This timer has already fired, or was replaced or cancelled.";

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
        let given = |field: &str| Some(field.trim().to_owned()).filter(|field| !field.is_empty());
        TimerFilter {
            ids: Vec::new(),
            name: given(&self.name),
            consumer: given(&self.consumer),
            key: None,
            tenant: None,
            event_id: None,
            topic: given(&self.topic),
            overdue_only: !self.overdue.is_empty(),
        }
    }
}

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<TimerQuery>,
    RawQuery(search): RawQuery,
) -> Result<Page, Page> {
    let consumers = consumers::list(&context.pool).await?;
    let found =
        handstamp_inbox::timers::admin::list(&context.pool, &query.filter(), MAX_TIMERS.into()).await?;
    let search = search.unwrap_or_default();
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
        }
        @if !found.is_empty() {
            div.card.scroll { table.stacked {
                thead { tr {
                    @for name in ["Timer", "Sends", "Job id", "State"] { th { (name) } }
                    th { "Action" }
                } }
                tbody { @for timer in &found { tr {
                    td.wrap { a href={ "/timers/" (timer.id) } { @if timer.name.is_some() { (timers::name(timer)) } @else { (timer.id) } } }
                    td.wrap data-label="Sends" { (timers::target(timer)) }
                    td.wrap data-label="Job id" { @if is_delayed_job(timer) { (excerpt(timer.event_id.as_bytes())) } }
                    td data-label="State" { (state(timer)) }
                    td { (actions(timer, &search)) }
                } } }
            } }
        }
    };
    Ok(Page::new("/timers", "Timers", body))
}

pub(super) async fn show_one<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<String>,
) -> Result<Page, Page> {
    let (timer, details) = find(&context.pool, &id).await?;
    let body = html! {
        div.heading {
            h1.grow { "Timer " @if timer.name.is_some() { (timers::name(&timer)) } @else { (timer.id) } }
            (actions(&timer, ""))
        }
        (details)
    };
    Ok(Page::new("/timers", "Timer", body))
}

/// Asks before a timer runs early. The query string is that of the list to return to.
pub(super) async fn preview_run<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<String>,
    RawQuery(search): RawQuery,
) -> Result<Page, Page> {
    let (timer, details) = find(&context.pool, &id).await?;
    let search = search.unwrap_or_default();
    let title = format!("Run {} now?", title(&timer));
    let body = html! {
        h1 { (title) }
        div.card.heading {
            span.grow {
                @if timer.schedule.is_some() {
                    "It submits an extra job, and keeps its schedule. Its handler sees the current time, about " (utc(now()))
                    ", as the period's. For a past period, use " code { "handstamp timers run " (timer.id) " --due TIME" } "."
                }
                @else { "It fires now instead of at its due time." }
                " This cannot be undone."
            }
            form method="post" action="/timers/run" {
                (id_field())
                input type="hidden" name="search" value=(search);
                button.primary name="id" value=(timer.id) { "Run now" }
            }
            a href=(list_url("/timers", &search)) { "Back to timers" }
        }
        (details)
    };
    Ok(Page::new("/timers", title, body))
}

/// Asks before a timer is cancelled. The query string is that of the list to return to.
pub(super) async fn preview_cancel<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<String>,
    RawQuery(search): RawQuery,
) -> Result<Page, Page> {
    let (timer, _) = find(&context.pool, &id).await?;
    let (handlers, search) =
        (failure_jobs::handlers(&context.pool).await?.unwrap_or_default(), search.unwrap_or_default());
    let question = Question {
        section: "/timers",
        title: format!("Cancel {}?", title(&timer)),
        consequences: html! {
            p { "It never sends its " (timers::target(&timer)) ". This cannot be undone." }
            @if let Some(handler) = timer.failure_handler(&handlers) { p.warning { "This submits a failure job to " (handler) "." } }
        },
        action: "/timers/cancel",
        fields: html! { input type="hidden" name="id" value=(timer.id); input type="hidden" name="search" value=(search); },
        button: Some("Cancel timer"),
        back: &list_url("/timers", &search),
    };
    Ok(question.into())
}

/// Names a timer within a sentence.
pub(super) fn title(timer: &TimerEntry) -> String {
    if timer.name.is_some() { timers::name(timer) } else { format!("timer {}", timer.id) }
}

/// Looks up a timer and renders its details, or returns an error page.
async fn find<DB: Store>(pool: &Pool<DB>, id: &str) -> Result<(TimerEntry, Html), Page> {
    let found = timers::find(pool, id).await?;
    let (timer, contents) = found.ok_or_else(|| Page::error(StatusCode::NOT_FOUND, GONE))?;
    let refusal = timers::refusal(pool, &timer).await?;
    let details = html! {
        @if let Some(refusal) = refusal { p.card.error { (refusal) } }
        dl.card {
            dt { "State" } dd { (state(&timer)) }
            dt { "Sends" } dd { (timers::target(&timer)) }
            dt { @if is_delayed_job(&timer) { "Job id" } @else { "Event id" } } dd { (excerpt(timer.event_id.as_bytes())) }
            @if let Some(key) = &contents.key { dt { "Message key" } dd { (excerpt(key_names::name(key).as_bytes())) } }
            (header_rows(&contents.headers))
        }
        section.card { @if let Some(payload) = &contents.payload { (payload_view(payload)) } @else { "No payload (a tombstone)." } }
    };
    Ok((timer, details))
}

fn is_delayed_job(timer: &TimerEntry) -> bool {
    timer.route.is_none() && timer.schedule.is_none()
}

fn state(timer: &TimerEntry) -> Html {
    let due = timers::due_at(timer);
    html! { time.warning[timer.is_overdue()] datetime=(due) title=(due) { (timers::state(timer)) } }
}

/// `search` is the query string of the list to return to.
fn actions(timer: &TimerEntry, search: &str) -> Html {
    let question = |action: &str| list_url(&format!("/timers/{}/{action}", timer.id), search);
    html! {
        div.heading {
            a.button.action href=(question("run")) { "Run now…" }
            @if timer.is_declared {
                span.muted title=(timers::DECLARED) { "Declared in code" }
            } @else {
                a.button.error.action href=(question("cancel")) { "Cancel timer…" }
            }
        }
    }
}
