//! The list of jobs.

use axum::extract::{Query, State};
use maud::html;
use serde::Deserialize;

use super::context::SharedContext;
use super::format::{RelativeTime, count, url};
use super::layout::Page;
use super::letters::consumer_select;
use crate::dlq::{LetterStates, attempts, last_error};
use crate::printable::short_error;
use handstamp_inbox::api::Store;
use handstamp_inbox::{consumers, jobs};

const MAX_JOBS: u16 = 200;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct JobQuery {
    consumer: String,
}

pub(super) async fn list<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<JobQuery>,
) -> Result<Page, Page> {
    let selected = query.consumer.as_str();
    let consumers = consumers::list(&context.pool).await?;
    let filter = jobs::JobFilter { consumer: (!selected.is_empty()).then_some(selected), key: None };
    let found = jobs::list(&context.pool, filter, 0, MAX_JOBS.into()).await?;
    let states = LetterStates::load(&context.pool, found.iter().map(|job| job.id).collect()).await?;
    let body = html! {
        h1 { "Jobs" }
        form.card { (consumer_select(&consumers, selected)) button { "Filter" } }
        div.heading {
            h2 { @if found.len() == usize::from(MAX_JOBS) { "The oldest " } (count(found.len(), "job")) }
            span.muted.end {
                "Delayed jobs are " a href=(url("/timers", &[("consumer", selected)])) { "timers" } "."
            }
        }
        @if !found.is_empty() {
            div.card.scroll { table.stacked {
                thead { tr { @for name in ["ID", "Consumer", "Key", "State", "Since", "Attempts", "Last error"] { th { (name) } } } }
                tbody { @for job in &found { tr {
                    td data-label="ID" { a href={ "/jobs/" (job.id) } { (job.id) } }
                    td data-label="Consumer" { (job.consumer) }
                    td.wrap data-label="Key" { (crate::jobs::job_key(job)) }
                    td data-label="State" { span.error[job.needs_operator()] { (states.describe_job(job)) } }
                    td data-label="Since" { (RelativeTime(job.parked_at)) }
                    td data-label="Attempts" { (attempts(job)) }
                    td.wrap data-label="Last error" { (short_error(last_error(job))) }
                } } }
            } }
        }
    };
    Ok(Page::new("/jobs", "Jobs", body))
}
