//! Previews and cancels the jobs that a search selects.

use std::collections::BTreeMap;

use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use maud::{Html, html};
use serde::Deserialize;
use sqlx::Pool;

use super::contents::excerpt;
use super::context::SharedContext;
use super::format::{count, failure_job_notice, number};
use super::job_query::JobQuery;
use super::job_table;
use super::jobs::PAGE_SIZE;
use super::layout::Page;
use super::submission::id_field;
use crate::dlq::{Submission, ids_in_doubt};
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::failure_jobs::{self, FailureJobCounts};
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::jobs::search::{self, JobLocation};
use handstamp_inbox::jobs::{self, CancelledJobs, JobRef, JobState, by_id};
use handstamp_inbox::timers::{self, admin::TimerFilter};

/// Keeps the form well below axum's limit of 2 MB.
const MAX_JOBS: u16 = 10_000;
/// A job in one of these states loses only its delayed copy.
const STAYING: [JobState; 3] = [JobState::Applied, JobState::Stopped, JobState::Failed];
const IN_DOUBT: &str = "The external calls of these jobs may have taken effect. Check with the provider. \
                        A job with `on_dead` stays a dead letter until you say so on its page:";

/// Lists the previewed jobs, separated by commas, so that it never cancels one that arrived later.
#[derive(Deserialize)]
pub(super) struct CancellationForm {
    rows: String,
    timers: String,
}

/// What a cancellation has committed so far.
#[derive(Default)]
struct CancellationProgress {
    cancelled: usize,
    may_have_acted: Vec<i64>,
    running: Vec<i64>,
    /// The number of delayed jobs that were skipped, by the text of their refusal.
    refused: BTreeMap<String, usize>,
    failure_jobs: FailureJobCounts,
}

pub(super) async fn preview<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<JobQuery>,
) -> Result<Page, Page> {
    let (pool, states) = (&context.pool, query.cancellable_states()?);
    // Cancelling only the oldest jobs of an order key would let the others run.
    let selected = query.search().last(pool, &states, MAX_JOBS).await?;
    let shown = &selected[selected.len().saturating_sub(PAGE_SIZE.into())..];
    let table = job_table::load(pool, shown).await?;
    let (rows, timers) = JobLocation::split(&selected);
    let in_doubt = ids_in_doubt(pool, &rows).await?;
    let mut expected = failure_jobs::expected(pool, &rows).await?;
    // A filter without ids selects every timer.
    if let Some(expected) = expected.as_mut().filter(|_| !timers.is_empty()) {
        let filter = TimerFilter { ids: timers.clone(), ..TimerFilter::default() };
        expected.extend(timers::admin::cancel(pool, &filter, true).await?.failure_jobs.unwrap_or_default().0);
    }
    let rows: Vec<_> = rows.iter().map(ToString::to_string).collect();
    let title = format!("Cancel {}?", count(selected.len(), "job"));
    let body = html! {
        h1 { (title) }
        section.card {
            dl {
                @if query.consumer.is_empty() { dt { "consumer" } dd.warning { "all consumers" } }
                @for (name, value) in query.fields() { dt { (name) } dd { (excerpt(value.as_bytes())) } }
            }
            p { "This cannot be undone. Failed and stopped jobs stay, as do those that are making an external call." }
            (failure_job_notice(Submission::Previewed, expected.as_ref()))
            p {
                "If a handler has " code { "sequence" } " and " code { "key = job_id" } ", its delayed jobs stay too. "
                "In any sequence, later versions wait for a cancelled job that never ran, until you run "
                code { "handstamp set-version" } "."
            }
            @if selected.len() == usize::from(MAX_JOBS) {
                p.warning { "Only the last " (number(MAX_JOBS)) " are selected. Repeat the cancellation for the rest." }
            }
            @if let Some(in_doubt) = &in_doubt {
                (row_links(IN_DOUBT, in_doubt))
            } @else {
                p.warning { "This role cannot read " code { "leases" } ", so external calls were not checked." }
            }
            @if !timers.is_empty() {
                p { "The next page names any postponed job whose external call may have taken effect." }
            }
            div.heading {
                @if !selected.is_empty() {
                    form method="post" action=(query.url("/jobs/cancel")) {
                        (id_field())
                        input type="hidden" name="rows" value=(rows.join(","));
                        input type="hidden" name="timers" value=(timers.join(","));
                        button.error { "Cancel " (count(selected.len(), "job")) }
                    }
                }
                a href=(query.url("/jobs")) { "Back to jobs" }
            }
        }
        (table)
        @if selected.len() > shown.len() { p.muted { "… and " (number(selected.len() - shown.len())) " more" } }
    };
    Ok(Page::new("/jobs", title, body))
}

/// The query only names the list to return to.
pub(super) async fn confirm<DB: Store>(
    State(context): SharedContext<DB>,
    Query(query): Query<JobQuery>,
    Form(form): Form<CancellationForm>,
) -> Result<Page, Page> {
    let rows: Result<Vec<i64>, _> = form.rows.split_terminator(',').map(str::parse).collect();
    let rows = rows.map_err(|_| {
        Page::error(StatusCode::BAD_REQUEST, "`rows` must be row numbers, separated by commas.")
    })?;
    let delayed: Vec<_> =
        form.timers.split_terminator(',').map(|id| JobLocation::Timer(id.to_owned())).collect();
    let selected = rows.len() + delayed.len();
    let mut progress = CancellationProgress::default();
    let failure = match progress.cancel(&context.pool, rows, &delayed).await {
        Err(failure) if progress.cancelled == 0 => return Err(failure.into()),
        result => result.err(),
    };
    let CancellationProgress { cancelled, may_have_acted, running, refused, failure_jobs } = progress;
    let missed = selected.saturating_sub(cancelled + running.len() + refused.values().sum::<usize>());
    let title = format!("{} cancelled", count(cancelled, "job"));
    let body = html! {
        h1 { (title) }
        (failure_job_notice(Submission::Done, Some(&failure_jobs)))
        (row_links(IN_DOUBT, &may_have_acted))
        (row_links("These jobs were running, and were skipped. Cancel them again, or those that fail are retried:", &running))
        @for (refusal, skipped) in &refused {
            p.error { "Skipped " (count(*skipped, "delayed job")) ": " (refusal) }
        }
        @if let Some(failure) = &failure {
            p.error role="alert" { "The cancellation stopped early, so repeat it for the rest: " (failure.to_string()) }
        } @else if missed > 0 {
            p.warning {
                (count(missed, "job")) " had ended, failed, become due or been postponed since the preview. "
                "Check the list for any that are left."
            }
        }
        p { a href=(query.url("/jobs")) { "Back to jobs" } }
    };
    Ok(Page::new("/jobs", title, body))
}

impl CancellationProgress {
    /// The rows go first, because workers are taking them meanwhile.
    async fn cancel<DB: Store>(
        &mut self,
        pool: &Pool<DB>,
        rows: Vec<i64>,
        delayed: &[JobLocation],
    ) -> Result<(), Failure> {
        let observe = |batch: &CancelledJobs| {
            self.cancelled += batch.ids.len();
            self.failure_jobs.extend(batch.failure_jobs.0.clone());
            self.may_have_acted.extend(&batch.may_have_acted);
        };
        let skipped = jobs::cancel_observed(pool, rows, observe).await?.running;
        self.running = skipped;
        for page in delayed.chunks(PAGE_SIZE.into()) {
            self.cancel_delayed(pool, page).await?;
        }
        Ok(())
    }

    /// Cancels by id where it can, because a deleted timer leaves no status for the application to read.
    async fn cancel_delayed<DB: Store>(
        &mut self,
        pool: &Pool<DB>,
        page: &[JobLocation],
    ) -> Result<(), Failure> {
        let (_, found) = search::read(pool, page).await?;
        let mut others = TimerFilter::default();
        for delayed in found.into_iter().rev() {
            let job = JobRef::untyped(&delayed.consumer, delayed.id);
            let current = match by_id::find(pool, &job).await {
                // The consumer's key is not a job's id.
                Err(failure) if failure.kind() == FailureKind::Configuration => None,
                result => result?,
            };
            let Some(current) = current.filter(|it| !STAYING.contains(&it.status.state)) else {
                others.ids.push(delayed.timer);
                continue;
            };
            let closed = match by_id::cancel_as_operator(pool, &job).await {
                Err(refusal) if refusal.kind() == FailureKind::Configuration => {
                    *self.refused.entry(refusal.to_string()).or_default() += 1;
                    continue;
                }
                result => result?,
            };
            self.cancelled += usize::from(!closed.ids.is_empty());
            self.failure_jobs.extend(closed.failure_jobs.0);
            if current.status.may_have_acted {
                self.may_have_acted.extend(closed.ids);
            }
        }
        // A filter without ids selects every timer.
        if !others.ids.is_empty() {
            self.cancelled += timers::admin::cancel(pool, &others, false).await?.count;
        }
        Ok(())
    }
}

fn row_links(warning: &str, rows: &[i64]) -> Html {
    html! {
        @if !rows.is_empty() {
            p.error { (warning) @for row in rows { " " a href={ "/jobs/" (row) } { "row " (row) } } }
        }
    }
}
