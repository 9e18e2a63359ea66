//! Makes one click one action.
//!
//! Each form carries an id. Its first submission acts, and every submission leads to the same page of results. That page
//! has no controls, so the second click of a double click lands on none, and a reload repeats nothing.
//!
//! A browser's Back button can restore a form with its id. So an id starts a new action once its result has been read.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, Path, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use maud::{Html, html};
use uuid::Uuid;

use super::context::SharedContext;
use super::layout::Page;
use handstamp_inbox::api::Store;

const FIELD: &str = "submission";
/// How many results are kept.
const MAX_RESULTS: usize = 200;
/// How long after its result was sent a form may still get the second click of a double click.
const SAME_CLICK: Duration = Duration::from_secs(1);

type PendingResult = Shared<BoxFuture<'static, Page>>;

struct Submission {
    id: Uuid,
    result: PendingResult,
    /// When its result was first sent.
    shown_at: Option<Instant>,
}

/// The latest submissions, oldest first.
#[derive(Default)]
pub(super) struct Submissions(Mutex<VecDeque<Submission>>);

impl Submissions {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Submission>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(&self, id: Uuid, action: impl Future<Output = Response> + Send + 'static) {
        let mut known = self.lock();
        known.retain(|known| known.id != id || known.shown_at.is_none_or(|at| at.elapsed() < SAME_CLICK));
        if known.iter().any(|known| known.id == id) {
            return;
        }
        // A browser abandons its first request when it sends the second.
        let result = tokio::spawn(action).map(|response| {
            let page = response.ok().and_then(|mut response| response.extensions_mut().remove());
            page.unwrap_or_else(|| {
                Page::error(StatusCode::BAD_REQUEST, "The form is invalid. Load its page again.")
            })
        });
        if known.len() == MAX_RESULTS {
            known.pop_front();
        }
        known.push_back(Submission { id, result: result.boxed().shared(), shown_at: None });
    }
}

/// Renders the hidden field that every form which changes something must have.
pub(super) fn id_field() -> Html {
    html! { input type="hidden" name=(FIELD) value=(Uuid::now_v7()); }
}

/// The middleware. A request without an id is from a script, and gets its result directly.
pub(super) async fn act_once<DB: Store>(
    State(context): SharedContext<DB>,
    request: Request,
    next: Next,
) -> Response {
    if request.method() != Method::POST {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    let form = match Bytes::from_request(Request::new(body), &()).await {
        Ok(form) => form,
        Err(rejection) => return rejection.into_response(),
    };
    let id =
        form_urlencoded::parse(&form).find(|(name, _)| name == FIELD).and_then(|(_, id)| id.parse().ok());
    let action = next.run(Request::from_parts(head, Body::from(form)));
    let Some(id) = id else { return action.await };
    context.submissions.start(id, action);
    Redirect::to(&format!("/results/{id}")).into_response()
}

pub(super) async fn show_result<DB: Store>(State(context): SharedContext<DB>, Path(id): Path<Uuid>) -> Page {
    let result =
        context.submissions.lock().iter().find(|known| known.id == id).map(|known| known.result.clone());
    let Some(result) = result else {
        return Page::error(
            StatusCode::NOT_FOUND,
            "The console no longer has this result. The audit table lists each change.",
        );
    };
    let page = result.await;
    if let Some(known) = context.submissions.lock().iter_mut().find(|known| known.id == id) {
        known.shown_at.get_or_insert_with(Instant::now);
    }
    page
}
