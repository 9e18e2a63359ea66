//! Replays or drops the dead letters of a list. The forms carry IDs, so they never act on one that arrived later.

use axum::extract::{Form, State};
use axum::http::{HeaderMap, Method, StatusCode};
use maud::{Html, html};
use serde::Deserialize;

use super::access::{own_page, referrer};
use super::context::SharedContext;
use super::format::{count, failure_job_notice, number, prose};
use super::layout::Page;
use super::letters::table;
use super::submission::id_field;
use crate::dlq::{DropReport, LetterStates, Submission};
use handstamp_inbox::api::Store;
use handstamp_inbox::dead_letters::replay_plan::needs_request;
use handstamp_inbox::dead_letters::{self, Selection, bulk_replay, failure_jobs};
use handstamp_inbox::waiting::WaitingRow;

#[derive(Deserialize)]
pub(super) struct LettersForm {
    /// Dead letter IDs, separated by commas.
    ids: String,
    /// Unless this is set, a drop is only previewed.
    confirm: Option<String>,
    /// The list to return to.
    #[serde(default)]
    back: String,
}

impl LettersForm {
    /// Never returns an empty list, which would select every dead letter.
    fn ids(&self) -> Result<Vec<i64>, Page> {
        let ids: Result<Vec<i64>, _> = self.ids.split(',').map(str::parse).collect();
        ids.map_err(|_| {
            Page::error(StatusCode::BAD_REQUEST, "`ids` must be dead letter IDs, separated by commas.")
        })
    }
}

/// Renders the buttons for some dead letters. Each counts only those that it would change.
pub(super) fn buttons(suffix: &str, letters: &[&WaitingRow], states: &LetterStates) -> Html {
    let open = letters.iter().copied().filter(|letter| letter.closed_at.is_none());
    let idle = open.clone().filter(|letter| letter.replay_at.is_none() || letter.retry_at().is_some());
    let decided: Vec<_> =
        idle.filter(|letter| letter.failure_job.is_none() && !needs_request(&letter.reason)).collect();
    let follows = |letter: &&&WaitingRow| {
        states
            .blocking(letter)
            .blocked_by
            .is_none_or(|blocker| decided.iter().any(|other| other.id == blocker))
    };
    let replayed: Vec<_> = decided.iter().filter(follows).map(|letter| letter.id).collect();
    // Messages that only wait run once their cause is dropped, so they go only if they are all that is listed.
    let has_failed = open.clone().any(WaitingRow::has_failed);
    let dropped = open.filter(|letter| letter.has_failed() == has_failed && !states.needs_verdict(letter));
    let dropped: Vec<_> = dropped.map(|letter| letter.id).collect();
    html! {
        @if !replayed.is_empty() {
            form method="post" action="/letters/replay" {
                (id_field())
                button.primary name="ids" value=(join(&replayed)) { "Replay" (suffix) " " (number(replayed.len())) }
            }
        }
        @if !dropped.is_empty() {
            form.action action="/letters/drop" {
                button.error name="ids" value=(join(&dropped)) {
                    "Drop" @if dropped.len() == letters.len() { (suffix) } " " (number(dropped.len()))
                    @if !has_failed { " that only wait" } "…"
                }
            }
        }
    }
}

pub(super) async fn replay<DB: Store>(
    State(context): SharedContext<DB>,
    headers: HeaderMap,
    Form(form): Form<LettersForm>,
) -> Result<Page, Page> {
    let plan = bulk_replay::request(&context.pool, &form.ids()?).await?;
    let expected = failure_jobs::expected_of_replay(&context.pool, &plan).await?;
    let title = format!("{} queued for replay", count(plan.letters.len(), "dead letter"));
    let body = html! {
        h1 { (title) }
        p {
            "A running worker replays queued dead letters. Any that fail again stay open with the new error. "
            a href=(referrer(&headers, "/letters")) { "Back" }
        }
        (failure_job_notice(Submission::OnFailure, expected.as_ref()))
        @if !plan.undecided.is_empty() {
            section.card {
                h2 { (plan.undecided.len()) " skipped: they were rejected or resent, may have taken effect, or have a failure job" }
                p { "Check each one, then replay or drop it on its own page:" @for id in &plan.undecided { " " (link(*id)) } }
            }
        }
        @if !plan.overtaken.is_empty() {
            p {
                "These may have been overtaken, so they can overwrite the changes of later messages with their keys:"
                @for id in &plan.overtaken { " " (link(*id)) }
            }
        }
        @if !plan.waiting.is_empty() {
            section.card {
                h2 { (plan.waiting.len()) " skipped: an older dead letter has the same message key" }
                ul { @for (id, earlier) in &plan.waiting { li { (link(*id)) " waits for " (link(*earlier)) } } }
            }
        }
    };
    Ok(Page::new("/letters", title, body))
}

pub(super) async fn discard<DB: Store>(
    State(context): SharedContext<DB>,
    method: Method,
    headers: HeaderMap,
    Form(form): Form<LettersForm>,
) -> Result<Page, Page> {
    let selection = Selection { letters: form.ids()?, ..Selection::default() };
    let is_confirmed = form.confirm.is_some() && method == Method::POST;
    let back = own_page(&form.back).map_or_else(|| referrer(&headers, "/letters"), str::to_owned);
    let report = DropReport::of(&context.pool, &selection, None, is_confirmed).await?;
    let letters = count(report.letters.len(), "dead letter");
    let title = if is_confirmed { format!("{letters} dropped") } else { format!("Drop {letters}?") };
    let listed = if is_confirmed || report.letters.is_empty() {
        html! {}
    } else {
        let selection = Selection { letters: report.letters.clone(), ..Selection::default() };
        let mut rows = dead_letters::summaries(&context.pool, &selection, u32::MAX).await?;
        rows.reverse();
        let states = LetterStates::load(&context.pool, selection.letters).await?;
        html! { section.card { (table(&Vec::from_iter(&rows), &states)) } }
    };
    let warning = |text: &str, ids: &[i64]| {
        html! { @if !ids.is_empty() { p.error { (text) @for id in ids { " " (link(*id)) } } } }
    };
    let body = html! {
        h1 { (title) }
        section.card {
            p { "A dropped message is never applied, and any other that is blocked behind it runs next. This cannot be undone." }
            (warning("These have never failed, and only wait for their turn. They are lost too:", &report.waiting))
            @if let Some(objection) = &report.objection { p.error { "Nothing can be dropped, because " (prose(objection)) "." } }
            (failure_job_notice(Submission::of(is_confirmed), report.failure_jobs.as_ref()))
            @if let Some(in_doubt) = &report.in_doubt {
                (warning("The external calls of these may have taken effect. Check with the provider, and drop a job with `on_dead` on its own page:", in_doubt))
            } @else {
                p.warning { "This role cannot read " code { "leases" } ", so external calls were not checked." }
            }
            (warning("Nothing is dropped until the external calls of these have ended:", &report.calling))
            div.heading {
                @if !is_confirmed && !report.letters.is_empty() && report.objection.is_none() {
                    form method="post" action="/letters/drop" {
                        (id_field())
                        input type="hidden" name="back" value=(back);
                        input type="hidden" name="ids" value=(join(&report.letters));
                        button.error name="confirm" value="1" { "Drop " (letters) " permanently" }
                    }
                }
                a href=(back) { "Back" }
            }
        }
        (listed)
    };
    Ok(Page::new("/letters", title, body))
}

fn link(id: i64) -> Html {
    html! { a href={ "/letters/" (id) } { (id) } }
}

fn join(ids: &[i64]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
