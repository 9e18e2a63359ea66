//! The list of unfinished jobs, including delayed ones.

use axum::extract::{Query, State};
use maud::{Html, html};
use sqlx::Pool;

use super::contents::excerpt;
use super::context::SharedContext;
use super::format::{RelativeTime, count, number};
use super::job_query::JobQuery;
use super::job_table;
use super::layout::Page;
use super::letters::consumer_select;
use crate::dlq::TOOK_EFFECT;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::jobs::search::{JobCounts, JobSearch, STATES, can_read_timers};
use handstamp_inbox::jobs::{JobRef, by_id};

pub(super) const PAGE_SIZE: u16 = 25;

pub(super) async fn list<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<JobQuery>,
) -> Result<Page, Page> {
    let (pool, states) = (&context.pool, query.states()?);
    let consumers = consumers::list(pool).await?;
    let rows_only = !can_read_timers(pool).await?;
    let search = JobSearch { rows_only, ..query.search() };
    let counts = search.count(pool).await?;
    let mut found = search.page(pool, &states, &query.after(), PAGE_SIZE + 1).await?;
    let has_more = found.len() > usize::from(PAGE_SIZE);
    found.truncate(PAGE_SIZE.into());
    let table = job_table::load(pool, &found).await?;
    let finished = if rows_only { Vec::new() } else { finished_jobs(pool, &query, &consumers).await? };
    let cancellable = counts.of(&query.cancellable_states()?);
    let next = found.last().filter(|_| has_more);
    let body = html! {
        h1 { "Jobs" }
        form.card.compact {
            (consumer_select(&consumers, &query.consumer))
            label { "Job id " input name="id" type="search" value=(query.id) placeholder="exact id"; }
            label { "Key " input name="key" type="search" value=(query.key) placeholder="exact job key"; }
            label { "Tenant " input name="tenant" type="search" value=(query.tenant) placeholder="exact tenant"; }
            button { "Search" }
        }
        @if rows_only {
            p.warning { "This role cannot read " code { "timers" } ", so delayed and finished jobs are left out." }
        }
        @for notice in &finished { (notice) }
        // "0 jobs" would contradict such a notice.
        @let is_answered = !finished.is_empty() && counts.of(&STATES) == 0;
        @if !is_answered { (state_links(&query, &counts)) }
        div.heading {
            @if !is_answered { h2 { (count(counts.of(&states), "job")) } }
            @if cancellable > 0 && !rows_only {
                div.end {
                    a.button.error.action href=(query.url("/jobs/cancel")) { "Cancel " (count(cancellable, "job")) "…" }
                }
            }
        }
        (table)
        div.heading {
            @if !query.is_first_page() { a.button href=(query.url("/jobs")) { "First page" } }
            @if let Some(last) = next { a.button.end rel="next" href=(query.url_after(last)) { "Next page" } }
        }
    };
    Ok(Page::new("/jobs", "Jobs", body))
}

fn state_links(query: &JobQuery, counts: &JobCounts) -> Html {
    let link = |label: &str, state: &str, jobs: i64| {
        html! {
            a href=(query.url_of_state(state)) aria-current=[(query.state == state).then_some("true")] {
                (label) " " strong { (number(jobs)) }
            }
        }
    };
    html! {
        nav.states aria-label="States" {
            (link("all", "", counts.of(&STATES)))
            @for state in STATES { (link(state.as_str(), state.as_str(), counts.of(&[state]))) }
        }
    }
}

/// Returns a notice for each consumer whose job with the searched id has applied or was cancelled.
async fn finished_jobs<DB: Store>(
    pool: &Pool<DB>,
    query: &JobQuery,
    consumers: &[Consumer],
) -> Result<Vec<Html>, Failure> {
    let (mut notices, id) = (Vec::new(), query.id.trim());
    for consumer in consumers {
        if id.is_empty() || (!query.consumer.is_empty() && query.consumer != consumer.name) {
            continue;
        }
        let found = match by_id::find(pool, &JobRef::untyped(&consumer.name, id)).await {
            // The consumer's key is not a job's id.
            Err(failure) if failure.kind() == FailureKind::Configuration => None,
            found => found?,
        };
        let Some(found) = found.filter(|found| !STATES.contains(&found.status.state)) else { continue };
        let took_effect = crate::job_by_id::took_effect(pool, &consumer.name, id, &found).await?;
        notices.push(html! {
            p.card {
                "Job " code { (excerpt(id.as_bytes())) } " of " (consumer.name) " was " (found.status.state.as_str())
                @if let Some(at) = found.applied_at { " " (RelativeTime(at.unix())) } "."
                @if took_effect {
                    " Its call " (TOOK_EFFECT) "."
                } @else if found.status.may_have_acted { " " span.error { "Its external call may have taken effect." } }
                @if found.status.failure_job.is_some() { " It has a failure job." }
                @if let Some(row) = found.row { " " a href={ "/jobs/" (row) } { "Show row " (row) } }
            }
        });
    }
    Ok(notices)
}
