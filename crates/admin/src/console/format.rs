//! Formats values for pages.

use maud::{Html, html};

pub(super) use crate::amounts::{count, number};
use crate::dlq::{Submission, event_key};
use crate::printable::{one_line, printable};
pub(super) use crate::utc::{RelativeTime, now};
use handstamp_inbox::dead_letters::failure_jobs::FailureJobCounts;
use handstamp_inbox::keys::key_names;

/// The most characters of a key in a table.
const KEY_WIDTH: usize = 48;

/// Renders a diagnostic, with the parts in backticks as code.
pub(super) fn prose(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').map(|part| printable(part.as_bytes())).enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

/// Renders a paragraph about an action's failure jobs, if it has any.
pub(super) fn failure_job_notice(submission: Submission, counts: Option<&FailureJobCounts>) -> Html {
    html! { @if let Some(sentence) = submission.sentence(counts) { p.warning { (prose(&sentence)) } } }
}

/// Shortens a stored idempotency key for a table.
pub(super) fn short_event_key(stored: Option<&[u8]>) -> String {
    short_key(stored.map(event_key).as_deref().map(str::as_bytes))
}

/// Shortens a Kafka message key for a table.
pub(super) fn short_key(key: Option<&[u8]>) -> String {
    key.map_or_else(|| "–".to_owned(), |key| one_line(&key_names::name(key), KEY_WIDTH))
}

/// Builds a URL with an encoded query.
pub(super) fn url(path: &str, query: &[(&str, &str)]) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_thousands_separators() {
        assert_eq!(
            [0, 999, 1_000, 123_456, 1_234_567].map(number),
            ["0", "999", "1,000", "123,456", "1,234,567"]
        );
    }

    #[test]
    fn text_is_escaped_in_prose_and_urls() {
        assert_eq!(prose("<b> `<i>`").into_string(), "&lt;b&gt; <code>&lt;i&gt;</code>");
        assert_eq!(url("/keys", &[("key", "a&b #")]), "/keys?key=a%26b+%23");
    }
}
