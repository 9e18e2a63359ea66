//! The frame around every page.

use axum::Extension;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::format::prose;
use handstamp_core::escape::Escaped;
use handstamp_inbox::failure::{Failure, FailureKind};

const NAVIGATION: [(&str, &str); 6] = [
    ("/", "Overview"),
    ("/letters", "Dead letters"),
    ("/jobs", "Jobs"),
    ("/timers", "Timers"),
    ("/outbox", "Outbox"),
    ("/keys", "Key lookup"),
];

/// The response of a request handler. The router's middleware completes it with [`render`].
#[derive(Clone)]
pub(super) struct Page {
    status: StatusCode,
    /// The path of the navigation entry to highlight.
    section: &'static str,
    title: String,
    content: Markup,
    /// Whether the browser reloads the page periodically.
    refresh: bool,
}

impl Page {
    pub(super) fn new(section: &'static str, title: impl Into<String>, content: Markup) -> Self {
        Self { status: StatusCode::OK, section, title: title.into(), content, refresh: false }
    }

    pub(super) fn error(status: StatusCode, message: &str) -> Self {
        if status.is_server_error() {
            tracing::warn!("serving a page failed: {}", Escaped(message));
        }
        let title = status.canonical_reason().unwrap_or("Error");
        let content = html! { h1 { (title) } p.card role="alert" { (prose(message)) } };
        Self { status, ..Self::new("", title, content) }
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

/// Turns a response that carries a [`Page`] into an HTML document. Other responses pass through.
pub(super) fn render(mut response: Response, database: &str) -> Response {
    let Some(page) = response.extensions_mut().remove::<Page>() else { return response };
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                @if page.refresh { meta http-equiv="refresh" content="10"; }
                title { (page.title) " · handstamp" }
                style { (PreEscaped(include_str!("style.css"))) }
            }
            body {
                header {
                    strong { "handstamp" }
                    nav {
                        @for (path, name) in NAVIGATION {
                            a href=(path) aria-current=[(path == page.section).then_some("page")] { (name) }
                        }
                    }
                    span.muted title=(database) { (database) }
                }
                main { (page.content) }
            }
        }
    };
    (page.status, Html(document.into_string())).into_response()
}
