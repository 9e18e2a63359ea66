//! The frame around every page.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{self, IntoResponse, Response};
use maud::{DOCTYPE, Html, html};

use super::format::prose;
use handstamp_core::escape::Escaped;
use handstamp_inbox::failure::{Failure, FailureKind};

const NAVIGATION: [(&str, &str); 8] = [
    ("/", "Overview"),
    ("/letters", "Dead letters"),
    ("/held", "Held keys"),
    ("/jobs", "Jobs"),
    ("/timers", "Timers"),
    ("/tenants", "Tenants"),
    ("/outbox", "Outbox"),
    ("/find", "Search"),
];

pub(super) const READ_ONLY: &str =
    "This console is read-only, because its database role cannot make changes.";

/// The response of a request handler. The router's middleware completes it with [`render`].
#[derive(Clone)]
pub(super) struct Page {
    status: StatusCode,
    /// The path of the navigation entry to highlight.
    section: &'static str,
    title: String,
    content: Html,
    /// Whether the browser reloads the page periodically.
    refresh: bool,
}

impl Page {
    pub(super) fn new(section: &'static str, title: impl Into<String>, content: Html) -> Self {
        Self { status: StatusCode::OK, section, title: title.into(), content, refresh: false }
    }

    /// Creates the result of an action, with a link to the page that it came from.
    pub(super) fn done(section: &'static str, title: &str, notices: &Html, back: &str) -> Self {
        Self::new(section, title, html! { h1 { (title) } (notices) p { a href=(back) { "Back" } } })
    }

    pub(super) fn error(status: StatusCode, message: &str) -> Self {
        if status.is_server_error() {
            tracing::warn!("serving a page failed: {}", Escaped(message));
        }
        let title = status.canonical_reason().unwrap_or("Error");
        let content = html! { h1 { (title) } p.card role="alert" { (prose(message)) } };
        Self::new("", title, content).with_status(status)
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(super) fn with_refresh(self, refresh: bool) -> Self {
        Self { refresh, ..self }
    }
}

impl From<Failure> for Page {
    fn from(failure: Failure) -> Self {
        let status = match failure.kind() {
            FailureKind::Configuration => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::error(status, &failure.to_string())
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        Extension(self).into_response()
    }
}

/// Returns whether a response is a page that must name the paused consumers. The overview has them among its problems.
pub(super) fn needs_pauses(response: &Response) -> bool {
    response.extensions().get::<Page>().is_some_and(|page| page.status.is_success() && page.section != "/")
}

/// Turns a response that carries a [`Page`] into an HTML document. Other responses pass through.
pub(super) fn render(
    mut response: Response,
    database: &str,
    paused: &[String],
    is_read_only: bool,
) -> Response {
    let Some(page) = response.extensions_mut().remove::<Page>() else { return response };
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if page.refresh { meta http-equiv="refresh" content="10"; }
                title { (page.title) " · handstamp" }
                style { (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body.read-only[is_read_only] {
                header {
                    strong { "handstamp" }
                    nav {
                        @for (path, name) in NAVIGATION {
                            a href=(path) aria-current=[(path == page.section).then_some("page")] { (name) }
                        }
                    }
                    span.muted title=(database) { (database) }
                }
                main {
                    @if is_read_only { p.muted { (READ_ONLY) } }
                    @if !paused.is_empty() {
                        p.card.warning {
                            "Paused: " (paused.join(", ")) ". A paused consumer runs no job, retry or replay until you "
                            a href="/" { "resume it" } "."
                        }
                    }
                    (page.content)
                }
            }
        }
    };
    (page.status, response::Html(document.into_string())).into_response()
}
