//! Renders the contents of a dead letter, a job or a timer.

use maud::{Html, html};

use super::format::count;
use crate::printable::printable;
use handstamp_core::message::Headers;

/// The most bytes shown of one value.
const MAX_BYTES: usize = 64 * 1024;

/// Renders the entries of a description list.
pub(super) fn header_rows(headers: &Headers) -> Html {
    html! {
        @for (name, value) in headers { dt { "Header" } dd { (excerpt(name)) ": " (excerpt(value.unwrap_or(b"null"))) } }
    }
}

pub(super) fn payload_view(payload: &[u8]) -> Html {
    html! {
        h2 { "Payload, " (count(payload.len(), "byte")) }
        pre { (excerpt(payload)) }
        // Parsing reorders keys and rounds long numbers, so the original comes first.
        @if let Ok(json) = serde_json::from_slice::<serde_json::Value>(payload) {
            details { summary { "Formatted as JSON" } pre { (excerpt(format!("{json:#}").as_bytes())) } }
        }
    }
}

pub(super) fn excerpt(bytes: &[u8]) -> Html {
    let (shown, rest) = bytes.split_at(bytes.len().min(MAX_BYTES));
    html! {
        (printable(shown))
        @if !rest.is_empty() {
            span.muted { " … " (count(rest.len(), "more byte")) "; the CLI prints them with " code { "show ID --json" } }
        }
    }
}
