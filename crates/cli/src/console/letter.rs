//! The page of one dead letter or job.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use maud::{Markup, html};
use sqlx::Pool;

use super::access::Permission;
use super::actions::unlock_form;
use super::context::SharedContext;
use super::format::{count, url};
use super::layout::Page;
use crate::dlq::{LetterStates, event_key, origin};
use crate::printable::printable;
use crate::utc::utc;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::store::Store;
use handstamp_inbox::store::dead_letters::{self, DeadLetter, jobs};

/// The most bytes shown of one value.
const MAX_BYTES: usize = 64 * 1024;

pub(super) async fn show<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
    headers: HeaderMap,
) -> Result<Page, Page> {
    let letter = find(&context.pool, id).await?;
    let states = LetterStates::load(&context.pool).await?;
    Ok(page(&letter, &states, context.permission(&headers)))
}

pub(super) async fn show_job<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
    headers: HeaderMap,
) -> Result<Page, Page> {
    let job = jobs::show(&context.pool, id).await.map_err(lookup_error)?;
    let states = LetterStates::load(&context.pool).await?;
    Ok(page(&job, &states, context.permission(&headers)))
}

fn page(letter: &DeadLetter, states: &LetterStates, permission: Permission) -> Page {
    let (id, is_job) = (letter.id, letter.is_job());
    let (section, noun) = if is_job { ("/jobs", "Job") } else { ("/letters", "Dead letter") };
    let title = format!("{noun} {id} of {}", letter.consumer);
    let body = html! {
        div.heading {
            h1.grow { (title) }
            @if letter.erased_at.is_none() {
                (unlock_form(permission, "back", &id.to_string()))
                @if permission == Permission::Write && letter.closed_at.is_some() {
                    form method="post" action={ "/letters/" (id) "/erase" } { button.error { "Erase contents permanently" } }
                } @else if permission == Permission::Write && is_job {
                    form method="post" action={ "/jobs/" (id) "/cancel" } { button.error { "Cancel permanently" } }
                } @else if permission == Permission::Write {
                    form method="post" action={ "/letters/" (id) "/replay" } { button.primary { "Replay" } }
                    form method="post" action={ "/letters/" (id) "/drop" } { button.error { "Drop permanently" } }
                }
            }
        }
        dl.card {
            dt { "State" } dd { (states.describe(letter)) }
            @if !is_job {
                dt { "Source" } dd { (origin(letter)) }
                dt { "Reason" } dd { (letter.reason) }
            }
            dt { @if is_job { "Enqueued" } @else { "Parked" } } dd { (utc(letter.parked_at)) }
            dt { "Attempts" } dd { (letter.attempts) }
            @if !letter.error.is_empty() { dt { "Error" } dd { (excerpt(letter.error.as_bytes())) } }
            @if let Some(error) = &letter.replay_error { dt { "Last replay" } dd { (excerpt(error.as_bytes())) } }
            dt { "Event key" }
            dd {
                @if let Some(key) = &letter.event_key {
                    a href=(url("/keys", &[("consumer", &letter.consumer), ("key", &hex::encode(key)), ("as", "stored")])) {
                        (excerpt(event_key(key).as_bytes()))
                    }
                } @else { "none" }
            }
            @if letter.erased_at.is_none() && !is_job {
                dt { "Message key" } dd { (excerpt(letter.message_key.as_deref().unwrap_or(b"none"))) }
            }
            @for (name, value) in &letter.headers {
                dt { "Header" } dd { (excerpt(name)) ": " (excerpt(value.unwrap_or(b"null"))) }
            }
        }
        section.card {
            @if let Some(payload) = &letter.payload {
                h2 { "Payload, " (count(payload.len(), "byte")) }
                pre { (excerpt(payload)) }
                // Parsing reorders keys and rounds long numbers, so the original comes first.
                @if let Ok(json) = serde_json::from_slice::<serde_json::Value>(payload) {
                    details { summary { "Formatted as JSON" } pre { (excerpt(format!("{json:#}").as_bytes())) } }
                }
            } @else if let Some(erased_at) = letter.erased_at {
                "The payload, headers, message key and errors were erased at " (utc(erased_at)) "."
            } @else { "No payload (a tombstone)." }
        }
    };
    Page::new(section, title, body)
}

/// Looks up a dead letter, or returns an error page.
pub(super) async fn find<DB: Store>(pool: &Pool<DB>, id: i64) -> Result<DeadLetter, Page> {
    dead_letters::show(pool, id).await.map_err(lookup_error)
}

fn lookup_error(failure: Failure) -> Page {
    match failure.kind() {
        FailureKind::Configuration => Page::error(StatusCode::NOT_FOUND, &failure.to_string()),
        _ => failure.into(),
    }
}

fn excerpt(bytes: &[u8]) -> Markup {
    let (shown, rest) = bytes.split_at(bytes.len().min(MAX_BYTES));
    html! {
        (printable(shown))
        @if !rest.is_empty() {
            span.muted { " … " (count(rest.len(), "more byte")) "; see " code { "handstamp dlq show ID --json" } }
        }
    }
}
