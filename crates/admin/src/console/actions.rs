//! Requests that change state: unlock, replay, drop, erase, run, cancel, pause and resume.

use axum::body::Bytes;
use axum::extract::{Form, Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Markup, html};
use serde::Deserialize;

use super::access::Permission;
use super::context::{ConsoleContext, SharedContext};
use super::format::failure_job_notice;
use super::layout::Page;
use super::letter;
use super::timers::GONE;
use crate::dlq::Submission;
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
pub(super) struct UnlockForm {
    token: String,
    /// The dead letter or job to return to.
    back: Option<i64>,
    /// Otherwise, the query string of the list to return to.
    #[serde(default)]
    search: String,
    /// If set, return to the overview instead.
    overview: Option<String>,
    /// If set, return to the timers with this query string instead.
    timers: Option<String>,
    /// If set, return to the jobs with this query string instead.
    jobs: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct TimerForm {
    id: String,
    /// The query string of the list to return to.
    #[serde(default)]
    search: String,
    /// The id of a repeating timer's extra job. The page chooses it, so that a double click or a reload submits no other.
    #[serde(default)]
    run: String,
}

#[derive(Deserialize)]
pub(super) struct ConsumerForm {
    consumer: String,
}

/// Tells a visitor without write access how to get it. `field` is the [`UnlockForm`] field that leads back to the page.
pub(super) fn unlock_form(permission: Permission, field: &str, value: &str) -> Markup {
    match permission {
        Permission::ReadOnly => html! {
            span.muted { "To make changes, start the console with " code { "--token" } " or use the CLI." }
        },
        Permission::Locked => html! {
            form method="post" action="/token" {
                input type="hidden" name=(field) value=(value);
                label { "Token " input name="token" type="password" autocomplete="current-password" required; }
                button { "Unlock changes" }
            }
        },
        Permission::Write => Markup::default(),
    }
}

pub(super) async fn unlock<DB: Store>(
    State(context): SharedContext<DB>,
    Form(form): Form<UnlockForm>,
) -> Response {
    let Some(token) = context.token.as_ref().filter(|token| token.matches(&form.token)) else {
        return Page::error(StatusCode::FORBIDDEN, "The token does not match the console's `--token`.")
            .into_response();
    };
    let target = match (form.back, &form.timers, &form.jobs) {
        _ if form.overview.is_some() => "/".to_owned(),
        (Some(id), ..) => format!("/letters/{id}"),
        (None, Some(search), _) => list_url("/timers", search),
        (None, None, Some(search)) => list_url("/jobs", search),
        (None, None, None) => list_url("/letters", &form.search),
    };
    ([(header::SET_COOKIE, token.cookie())], Redirect::to(&target)).into_response()
}

/// Encodes the query string again, because it goes into a header.
pub(super) fn list_url(path: &str, search: &str) -> String {
    let pairs = form_urlencoded::parse(search.as_bytes());
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish())
}

pub(super) async fn cancel_timer<DB: Store>(
    State(context): SharedContext<DB>,
    headers: HeaderMap,
    Form(form): Form<TimerForm>,
) -> Result<Response, Page> {
    authorize(&context, &headers)?;
    let filter = TimerFilter { ids: vec![form.id], ..TimerFilter::default() };
    let done = timers::admin::cancel(&context.pool, &filter, false).await?;
    if done.count == 0 {
        return Err(Page::error(StatusCode::CONFLICT, GONE));
    }
    let list = list_url("/timers", &form.search);
    let (in_doubt, submitted) =
        (done.in_doubt.unwrap_or_default().pop(), done.failure_jobs.unwrap_or_default());
    if in_doubt.is_none() && submitted.0.is_empty() {
        return Ok(Redirect::to(&list).into_response());
    }
    let body = html! {
        h1 { "Timer cancelled" }
        (failure_job_notice(Submission::Done, Some(&submitted)))
        @if let Some(key) = in_doubt {
            p.error { "Its job's external call may have taken effect. Check this idempotency key with the provider: " code { (key) } }
        }
        p { a href=(list) { "Back to timers" } }
    };
    Ok(Page::new("/timers", "Timer cancelled", body).into_response())
}

pub(super) async fn run_timer<DB: Store>(
    State(context): SharedContext<DB>,
    headers: HeaderMap,
    Form(form): Form<TimerForm>,
) -> Result<Page, Page> {
    authorize(&context, &headers)?;
    let run = form.run.parse().map_err(|_| Page::error(StatusCode::BAD_REQUEST, "`run` must be a UUID."))?;
    let Some((timer, _)) = crate::timers::find(&context.pool, &form.id).await? else {
        return Err(Page::error(StatusCode::CONFLICT, GONE));
    };
    let refusal = crate::timers::refusal(&context.pool, &timer).await?;
    if !timers::run_now(&context.pool, &form.id, run).await? {
        return Err(Page::error(StatusCode::CONFLICT, GONE));
    }
    // A schedule's row does not change, so a redirect would look as if nothing had happened.
    let body = html! {
        h1 { "The timer runs now" }
        @if let Some(refusal) = refusal { p.error { (refusal) } }
        p {
            "A running worker picks it up. A repeating timer also keeps its schedule. "
            a href=(list_url("/timers", &form.search)) { "Back to timers" }
        }
    };
    Ok(Page::new("/timers", "The timer runs now", body))
}

pub(super) async fn cancel_job<DB: Store>(
    State(context): SharedContext<DB>,
    Path(id): Path<i64>,
    headers: HeaderMap,
) -> Result<Response, Page> {
    authorize(&context, &headers)?;
    let job = jobs::show(&context.pool, id).await?;
    let cancelled = jobs::cancel(&context.pool, vec![job.id]).await?;
    if cancelled.ids.is_empty() && job.closed_at.is_none() {
        return Err(Page::error(
            StatusCode::CONFLICT,
            if cancelled.running.is_empty() {
                "The job has failed or finished, so it was not cancelled."
            } else {
                "The job is running, so it was not cancelled."
            },
        ));
    }
    let url = format!("/jobs/{id}");
    if cancelled.may_have_acted.is_empty() {
        return Ok(Redirect::to(&url).into_response());
    }
    let body = html! {
        h1 { "The job is cancelled" }
        (failure_job_notice(Submission::Done, Some(&cancelled.failure_jobs)))
        p { "Its external call may have taken effect. Check with the provider. " a href=(url) { "Back to the job" } }
    };
    Ok(Page::new("/jobs", "The job is cancelled", body).into_response())
}

pub(super) async fn change_letter<DB: Store>(
    State(context): SharedContext<DB>,
    Path((id, action)): Path<(i64, String)>,
    headers: HeaderMap,
    // `Form` would refuse a request without a content type.
    form: Bytes,
) -> Result<Redirect, Page> {
    authorize(&context, &headers)?;
    let selection = Selection { letters: vec![id], ..Selection::default() };
    match &*action {
        "replay" => {
            let is_confirmed = form_urlencoded::parse(&form)
                .any(|(name, value)| name == "despite_failure_job" && value == "1");
            let limits = ReplayLimits { despite_failure_job: is_confirmed, ..ReplayLimits::default() };
            let plan = replays::request_limited(&context.pool, &selection, limits).await?;
            if let Some((_, earlier)) = plan.waiting.first() {
                let message = format!(
                    "Dead letter {earlier} has the same message key and is older. Replay or drop it first."
                );
                return Err(Page::error(StatusCode::CONFLICT, &message));
            }
        }
        "drop" => {
            let verdict = form_urlencoded::parse(&form).find_map(|(name, value)| match (&*name, &*value) {
                ("acted", "yes") => Some(Verdict::Acted),
                ("acted", "no") => Some(Verdict::NotActed),
                _ => None,
            });
            replays::drop_with_verdict(&context.pool, &selection, verdict).await?;
        }
        "erase" => {
            let letter = letter::find(&context.pool, id).await?;
            if letter.closed_at.is_none() {
                let message = "An open dead letter cannot be erased. Replay or drop it first.";
                return Err(Page::error(StatusCode::CONFLICT, message));
            }
            erasure::erase(&context.pool, Some(&letter.consumer), &[id]).await?;
        }
        _ => {
            return Err(Page::error(
                StatusCode::NOT_FOUND,
                "The action must be `replay`, `drop` or `erase`.",
            ));
        }
    }
    Ok(Redirect::to(&format!("/letters/{id}")))
}

pub(super) async fn pause_or_resume<DB: Store>(
    State(context): SharedContext<DB>,
    Path(action): Path<String>,
    headers: HeaderMap,
    Form(form): Form<ConsumerForm>,
) -> Result<Redirect, Page> {
    authorize(&context, &headers)?;
    let reason = match &*action {
        "pause" => Some(pauses::BY_OPERATOR),
        "resume" => None,
        _ => return Err(Page::error(StatusCode::NOT_FOUND, "The action must be `pause` or `resume`.")),
    };
    match pauses::set(&context.pool, &form.consumer, reason).await {
        Ok(_) => Ok(Redirect::to("/")),
        Err(failure) if failure.kind() == FailureKind::Configuration => {
            Err(Page::error(StatusCode::NOT_FOUND, &failure.to_string()))
        }
        Err(failure) => Err(failure.into()),
    }
}

pub(super) fn authorize<DB: Store>(context: &ConsoleContext<DB>, headers: &HeaderMap) -> Result<(), Page> {
    if context.permission(headers) == Permission::Write {
        return Ok(());
    }
    Err(Page::error(
        StatusCode::FORBIDDEN,
        "Changes require the console's `--token`. Enter it on the dead letters page.",
    ))
}
