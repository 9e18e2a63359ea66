//! The page of one dead letter or job.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use maud::{Html, html};
use sqlx::Pool;

use super::contents::{excerpt, header_rows, payload_view};
use super::context::SharedContext;
use super::format::{failure_job_notice, prose, url};
use super::layout::Page;
use super::submission::id_field;
use crate::dlq::{LetterStates, Submission, attempts, event_key, origin};
use crate::printable::printable;
use crate::utc::RelativeTime;
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::failure_jobs;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::keys::key_names;
use handstamp_inbox::waiting::WaitingRow;
use handstamp_inbox::{dead_letters, jobs};

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
) -> Result<Page, Page> {
    let letter = find(&context.pool, id).await?;
    page(&context.pool, &letter).await
}

pub(super) async fn show_job<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
) -> Result<Page, Page> {
    let job = jobs::show(&context.pool, id).await.map_err(lookup_error)?;
    page(&context.pool, &job).await
}

async fn page<DB: Store>(pool: &Pool<DB>, letter: &WaitingRow) -> Result<Page, Page> {
    let (id, is_job) = (letter.id, letter.is_job());
    let states = LetterStates::load_one(pool, letter).await?;
    let expected = failure_jobs::expected(pool, &[id]).await?;
    let awaits_failure_job = states.failure_job.as_ref().is_some_and(|job| job.cancel_command().is_some());
    let section = if letter.began_as_job() { "/jobs" } else { "/letters" };
    let mut title = name(letter);
    title[..1].make_ascii_uppercase();
    let needs_verdict = states.needs_verdict(letter) && !is_job;
    let link = |action: &str, label: &str| html! { a.button.error.action href={ "/letters/" (id) "/" (action) } { (label) } };
    let body = html! {
        div.heading {
            h1.grow { (title) }
            @if letter.erased_at.is_none() && !needs_verdict {
                @if letter.closed_at.is_some() {
                    (link("erase", "Erase contents…"))
                } @else if is_job {
                    a.button.error.action href={ "/jobs/" (id) "/cancel" } { "Cancel job…" }
                } @else {
                    @if !awaits_failure_job {
                        form method="post" action={ "/letters/" (id) "/replay" } {
                            (id_field()) (despite_failure_job(letter)) button.primary { "Replay" }
                        }
                    }
                    (link("drop", "Drop…"))
                }
            }
        }
        @if needs_verdict {
            div.card.heading.action {
                strong { "Did it take effect?" }
                (link("drop?acted=yes", "Yes: record that…"))
                @if !awaits_failure_job { (link("replay", "No: run it again…")) }
                (link("drop?acted=no", "No: drop it…"))
            }
        }
        @if let Some(failure_job) = states.describe_failure_job(letter) {
            p.card.error {
                "Its failure job " (prose(&failure_job)) ". "
                @if letter.closed_at.is_none() {
                    @if awaits_failure_job { "Until then, this job cannot be replayed. " }
                    @else { "Undo anything that it did, such as a refund, before a replay. There is no second failure job. " }
                }
                a href=(url("/jobs", &[("id", letter.failure_job.as_deref().unwrap_or_default())])) { "Show the failure job" }
            }
        } @else if letter.began_as_job() && letter.closed_at.is_none() {
            (failure_job_notice(Submission::OnEnd, expected.as_ref()))
        }
        @if let Some(call) = states.open_call(letter) {
            p.card.error { "Its external call " (prose(&call)) "." }
        }
        dl.card {
            @if letter.began_as_job() { dt { "Row" } dd { (id) } }
            dt { "State" } dd { @if letter.began_as_job() && letter.closed_at.is_none() { (states.describe_job(letter)) } @else { (states.describe(letter)) } }
            @if !is_job {
                dt { "Source" } dd { (origin(letter)) }
                dt { "Reason" } dd { (letter.reason) }
            }
            dt { @if is_job { "Submitted" } @else { "Parked" } } dd { (RelativeTime(letter.parked_at)) }
            dt { "Attempts" } dd { (attempts(letter)) }
            @if !letter.error.is_empty() { dt { @if letter.replay_error.is_some() { "Error when parked" } @else { "Error" } } dd { (prose(&letter.error)) } }
            @if let Some(error) = &letter.replay_error { dt { "Last error" } dd { (prose(error)) } }
            dt { "Event key" }
            dd {
                @if let Some(key) = &letter.event_key {
                    a href=(url("/keys", &[("consumer", &letter.consumer), ("key", &hex::encode(key)), ("as", "stored")])) {
                        (excerpt(event_key(key).as_bytes()))
                    }
                } @else { "none" }
            }
            @if letter.erased_at.is_none() {
                dt { @if letter.began_as_job() { "Job key" } @else { "Message key" } }
                dd { (excerpt(key_names::name(letter.message_key.as_deref().unwrap_or(b"none")).as_bytes())) }
            }
            (header_rows(&letter.headers))
        }
        section.card {
            @if let Some(payload) = &letter.payload {
                (payload_view(payload))
            } @else if let Some(erased_at) = letter.erased_at {
                "The payload, headers, message key and errors were erased " (RelativeTime(erased_at)) "."
            } @else { "No payload (a tombstone)." }
        }
    };
    Ok(Page::new(section, title, body))
}

/// Names a row within a sentence.
pub(super) fn name(letter: &WaitingRow) -> String {
    let name = match letter.job_id() {
        Some(job_id) => format!("job {}", printable(job_id.as_bytes())),
        None if letter.began_as_job() => "erased job".to_owned(),
        None => format!("dead letter {}", letter.id),
    };
    format!("{name} of {}", letter.consumer)
}

/// Renders the confirmation that the replay of a job with a failure job needs.
pub(super) fn despite_failure_job(letter: &WaitingRow) -> Html {
    html! {
        @if letter.failure_job.is_some() {
            label { input type="checkbox" name="despite_failure_job" value="1" required; " Despite its failure job" }
        }
    }
}

/// Looks up a dead letter, or returns an error page.
pub(super) async fn find<DB: Store>(pool: &Pool<DB>, id: i64) -> Result<WaitingRow, Page> {
    dead_letters::show(pool, id).await.map_err(lookup_error)
}

fn lookup_error(failure: Failure) -> Page {
    match failure.kind() {
        FailureKind::Configuration => Page::error(StatusCode::NOT_FOUND, &failure.to_string()),
        _ => failure.into(),
    }
}
