//! Requests that change state: replay, drop, erase, run, cancel, pause and resume.

use axum::body::Bytes;
use axum::extract::{Form, Path, State};
use axum::http::{HeaderMap, StatusCode};
use maud::html;
use serde::Deserialize;
use uuid::Uuid;

use super::access::referrer;
use super::context::SharedContext;
use super::format::failure_job_notice;
use super::layout::Page;
use super::letter;
use super::questions::ACTED;
use super::timers::{GONE, title};
use crate::dlq::{LetterStates, Submission};
use handstamp_inbox::api::Store;
use handstamp_inbox::calls::Verdict;
use handstamp_inbox::consumers::pauses;
use handstamp_inbox::dead_letters::replay_plan::ReplayLimits;
use handstamp_inbox::dead_letters::{Selection, erasure, replays};
use handstamp_inbox::failure::FailureKind;
use handstamp_inbox::jobs;
use handstamp_inbox::timers;
use handstamp_inbox::timers::admin::TimerFilter;

#[derive(Deserialize)]
pub(super) struct TimerForm {
    id: String,
    /// The query string of the list to return to.
    #[serde(default)]
    search: String,
    /// The id of a repeating timer's extra job. A script can choose it, so that a repeat submits no other.
    #[serde(default)]
    run: String,
}

#[derive(Deserialize)]
pub(super) struct ConsumerForm {
    consumer: String,
}

/// Encodes the query string again, because it goes into a header.
pub(super) fn list_url(path: &str, search: &str) -> String {
    let pairs = form_urlencoded::parse(search.as_bytes());
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish())
}

pub(super) async fn cancel_timer<DB: Store>(
    State(context): SharedContext<DB>,
    Form(form): Form<TimerForm>,
) -> Result<Page, Page> {
    let filter = TimerFilter { ids: vec![form.id], ..TimerFilter::default() };
    let timer = timers::admin::list(&context.pool, &filter, 1).await?.pop();
    let done = timers::admin::cancel(&context.pool, &filter, false).await?;
    if done.count == 0 {
        return Err(Page::error(StatusCode::CONFLICT, GONE));
    }
    let notices = html! {
        @if let Some(timer) = &timer { p { (title(timer)) ": " (crate::timers::target(timer)) } }
        (failure_job_notice(Submission::Done, Some(&done.failure_jobs.unwrap_or_default())))
        @if let Some(key) = done.in_doubt.unwrap_or_default().pop() {
            p.error { "Its job's external call may have taken effect. Check this idempotency key with the provider: " code { (key) } }
        }
    };
    Ok(Page::done("/timers", "Timer cancelled", &notices, &list_url("/timers", &form.search)))
}

pub(super) async fn run_timer<DB: Store>(
    State(context): SharedContext<DB>,
    Form(form): Form<TimerForm>,
) -> Result<Page, Page> {
    let run = if form.run.is_empty() { Ok(Uuid::now_v7()) } else { form.run.parse() };
    let run = run.map_err(|_| Page::error(StatusCode::BAD_REQUEST, "`run` must be a UUID."))?;
    let Some((timer, _)) = crate::timers::find(&context.pool, &form.id).await? else {
        return Err(Page::error(StatusCode::CONFLICT, GONE));
    };
    let refusal = crate::timers::refusal(&context.pool, &timer).await?;
    if !timers::run_now(&context.pool, &form.id, run).await? {
        return Err(Page::error(StatusCode::CONFLICT, GONE));
    }
    let notices = html! {
        @if let Some(refusal) = refusal { p.error { (refusal) } }
        p {
            "A running worker picks up " (title(&timer)) "."
            @if timer.schedule.is_some() { " Its handler sees " (crate::timers::time_of(run)) " as the period's time. The schedule stays." }
        }
    };
    Ok(Page::done("/timers", "The timer runs now", &notices, &list_url("/timers", &form.search)))
}

pub(super) async fn cancel_job<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
) -> Result<Page, Page> {
    let job = jobs::show(&context.pool, id).await?;
    let cancelled = jobs::cancel(&context.pool, vec![job.id]).await?;
    if cancelled.ids.is_empty() {
        return Err(Page::error(
            StatusCode::CONFLICT,
            if cancelled.running.is_empty() {
                "The job has failed or finished, so it was not cancelled."
            } else {
                "The job is running, so it was not cancelled."
            },
        ));
    }
    let notices = html! {
        (failure_job_notice(Submission::Done, Some(&cancelled.failure_jobs)))
        @if !cancelled.may_have_acted.is_empty() { p { "Its external call may have taken effect. Check with the provider." } }
    };
    Ok(Page::done("/jobs", "The job is cancelled", &notices, &format!("/jobs/{id}")))
}

pub(super) async fn change_letter<DB: Store>(
    State(context): SharedContext<DB>,
    Path((id, action)): Path<(i64, String)>,
    headers: HeaderMap,
    // `Form` would refuse a request without a content type.
    form: Bytes,
) -> Result<Page, Page> {
    let selection = Selection { letters: vec![id], ..Selection::default() };
    let is_set = |flag: &str| form_urlencoded::parse(&form).any(|(name, value)| name == flag && value == "1");
    let (mut notices, mut back) = (html! {}, format!("/letters/{id}"));
    let outcome = match &*action {
        "replay" => {
            let letter = letter::find(&context.pool, id).await?;
            if LetterStates::load(&context.pool, vec![id]).await?.needs_verdict(&letter) {
                if !is_set("no_effect") {
                    let message = format!(
                        "Dead letter {id} may have taken effect, so it was not replayed. Choose an outcome on its page."
                    );
                    return Err(Page::error(StatusCode::CONFLICT, &message));
                }
            } else {
                back = referrer(&headers, &back);
            }
            let limits = ReplayLimits {
                despite_failure_job: is_set("despite_failure_job"),
                ..ReplayLimits::default()
            };
            let plan = replays::request_limited(&context.pool, &selection, limits).await?;
            if let Some((_, earlier)) = plan.waiting.first() {
                let message = format!(
                    "Dead letter {earlier} has the same message key and is older. Replay or drop it first."
                );
                return Err(Page::error(StatusCode::CONFLICT, &message));
            }
            if plan.letters.is_empty() {
                "was not queued for replay; its page shows its state"
            } else {
                "is queued for replay"
            }
        }
        "drop" => {
            let verdict = verdict(&form);
            let dropped = replays::drop_with_verdict(&context.pool, &selection, verdict).await?;
            notices = failure_job_notice(Submission::Done, Some(&dropped.failure_jobs));
            match dropped.ids.len() {
                0 => "was already closed, so it was not dropped",
                _ if verdict == Some(Verdict::Acted) => {
                    notices = html! { p.warning { (ACTED) } };
                    "took effect"
                }
                1 => "is dropped",
                _ => "is dropped, with its waiting copies",
            }
        }
        "erase" => {
            let letter = letter::find(&context.pool, id).await?;
            if letter.closed_at.is_none() {
                let message = "An open dead letter cannot be erased. Replay or drop it first.";
                return Err(Page::error(StatusCode::CONFLICT, message));
            }
            erasure::erase(&context.pool, Some(&letter.consumer), &[id]).await?;
            "is erased"
        }
        _ => {
            return Err(Page::error(
                StatusCode::NOT_FOUND,
                "The action must be `replay`, `drop` or `erase`.",
            ));
        }
    };
    Ok(Page::done("/letters", &format!("Dead letter {id} {outcome}"), &notices, &back))
}

/// Reads the field `acted` of a form or a query.
pub(super) fn verdict(form: &[u8]) -> Option<Verdict> {
    form_urlencoded::parse(form).find_map(|(name, value)| match (&*name, &*value) {
        ("acted", "yes") => Some(Verdict::Acted),
        ("acted", "no") => Some(Verdict::NotActed),
        _ => None,
    })
}

pub(super) async fn pause_or_resume<DB: Store>(
    State(context): SharedContext<DB>,
    Path(action): Path<String>,
    Form(form): Form<ConsumerForm>,
) -> Result<Page, Page> {
    let reason = match &*action {
        "pause" => Some(pauses::BY_OPERATOR),
        "resume" => None,
        _ => return Err(Page::error(StatusCode::NOT_FOUND, "The action must be `pause` or `resume`.")),
    };
    match pauses::set(&context.pool, &form.consumer, reason).await {
        Ok(_) => Ok(Page::done("/", &format!("{} is {action}d", form.consumer), &html! {}, "/")),
        Err(failure) if failure.kind() == FailureKind::Configuration => {
            Err(Page::error(StatusCode::NOT_FOUND, &failure.to_string()))
        }
        Err(failure) => Err(failure.into()),
    }
}
