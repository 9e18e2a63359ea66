//! Asks before an action on one dead letter or job that cannot be undone.

use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use maud::{Html, html};

use super::actions::verdict;
use super::context::SharedContext;
use super::format::{count, failure_job_notice, prose};
use super::layout::Page;
use super::letter;
use super::submission::id_field;
use crate::dlq::{DropReport, LetterStates, Submission};
use handstamp_inbox::api::Store;
use handstamp_inbox::calls::Verdict;
use handstamp_inbox::dead_letters::{Selection, failure_jobs};

/// A page that says what an action does, with the one button that does it.
pub(super) struct Question<'a> {
    pub(super) section: &'static str,
    pub(super) title: String,
    pub(super) consequences: Html,
    /// The form's target, and its fields.
    pub(super) action: &'a str,
    pub(super) fields: Html,
    /// `None` if the action would be refused.
    pub(super) button: Option<&'a str>,
    pub(super) back: &'a str,
}

impl From<Question<'_>> for Page {
    fn from(Question { section, title, consequences, action, fields, button, back }: Question<'_>) -> Self {
        let body = html! {
            h1 { (title) }
            section.card {
                (consequences)
                div.heading {
                    @if let Some(button) = button {
                        form method="post" action=(action) { (id_field()) (fields) button.error { (button) } }
                    }
                    a href=(back) { "Back" }
                }
            }
        };
        Self::new(section, title, body)
    }
}

pub(super) async fn cancel_job<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
) -> Result<Page, Page> {
    let job = letter::find(&context.pool, id).await?;
    let expected = failure_jobs::expected(&context.pool, &[id]).await?;
    let question = Question {
        section: "/jobs",
        title: format!("Cancel {}?", letter::name(&job)),
        consequences: html! {
            p { "The job never runs. This cannot be undone." }
            (failure_job_notice(Submission::Previewed, expected.as_ref()))
        },
        action: &format!("/jobs/{id}/cancel"),
        fields: html! {},
        button: Some("Cancel job"),
        back: &format!("/jobs/{id}"),
    };
    Ok(question.into())
}

pub(super) async fn change_letter<DB: Store>(
    State(context): SharedContext<DB>,
    Path((id, action)): Path<(i64, String)>,
    RawQuery(query): RawQuery,
) -> Result<Page, Page> {
    let letter = letter::find(&context.pool, id).await?;
    let (states, name) = (LetterStates::load(&context.pool, vec![id]).await?, letter::name(&letter));
    let verdict = verdict(query.unwrap_or_default().as_bytes());
    let (title, consequences, fields, button) = match &*action {
        "replay" => (
            format!("Run {name} again?"),
            html! { p.error { "If its earlier attempt did take effect, this can repeat that effect, such as a payment." } },
            html! { input type="hidden" name="no_effect" value="1"; (letter::despite_failure_job(&letter)) },
            Some("It had no effect, so run it again"),
        ),
        "drop" => {
            let selection = Selection { letters: vec![id], ..Selection::default() };
            let report = DropReport::of(&context.pool, &selection, verdict, false).await?;
            let (title, text, button) = match verdict {
                Some(Verdict::Acted) => (format!("Record that {name} took effect?"), ACTED, "It took effect"),
                Some(Verdict::NotActed) => (format!("Drop {name}?"), DROPPED, "It had no effect, so drop it"),
                None => (format!("Drop {name}?"), DROPPED, "Drop permanently"),
            };
            let blocks = states.blocking(&letter).blocks;
            let consequences = html! {
                p { (text) " This cannot be undone." }
                @if !letter.has_failed() { p.error { "It has never failed, and only waits for its turn." } }
                @if blocks > 0 { p { "Waiting behind it, and next to run: " (count(blocks, "message")) "." } }
                (failure_job_notice(Submission::Previewed, report.failure_jobs.as_ref()))
                @if let Some(objection) = &report.objection { p.error { "This is refused, because " (prose(objection)) "." } }
            };
            let acted = verdict.map(|verdict| if verdict == Verdict::Acted { "yes" } else { "no" });
            let fields =
                html! { @if let Some(acted) = acted { input type="hidden" name="acted" value=(acted); } };
            (title, consequences, fields, report.objection.is_none().then_some(button))
        }
        "erase" => (
            format!("Erase {name}?"),
            html! { p { "Its payload, headers, message key and errors are deleted. This cannot be undone." } },
            html! {},
            Some("Erase contents permanently"),
        ),
        _ => {
            return Err(Page::error(
                StatusCode::NOT_FOUND,
                "The action must be `replay`, `drop` or `erase`.",
            ));
        }
    };
    let (action, back) = (&format!("/letters/{id}/{action}"), &format!("/letters/{id}"));
    Ok(Question { section: "/letters", title, consequences, action, fields, button, back }.into())
}

pub(super) const ACTED: &str =
    "The message counts as applied. The handler's statements never run, so make those writes by hand.";
const DROPPED: &str = "A dropped message is never applied.";
