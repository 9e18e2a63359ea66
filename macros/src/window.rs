//! Parses `retention = "14 days"` and `redelivered_by = [kafka, stripe]`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::ParseStream;
use syn::punctuated::Punctuated;
use syn::{Error, Ident, LitStr, Result, Token, bracketed, parenthesized, token};

use crate::duration::{self, DAY_MS, HOUR_MS};
use crate::spelling::suggest;

/// The minimum retention. A key is timestamped when its transaction begins, and a handler's `timeout` may keep that
/// transaction open for a day.
const MIN_RETENTION_MS: u64 = DAY_MS;
/// The margin added to a redelivery window, because a message may wait before it is applied.
const MARGIN_MS: u64 = DAY_MS;

/// Each source's longest redelivery window, unless configured otherwise. References, as of 2026:
///
/// - Kafka keeps a topic's records, and a group's offsets, for 7 days (`retention.ms`, `offsets.retention.minutes`):
///   <https://kafka.apache.org/documentation/#topicconfigs_retention.ms>.
/// - Stripe retries for 3 days, and allows manual resends for 15 days (Dashboard) or 30 (CLI):
///   <https://docs.stripe.com/webhooks#automatic-retries>.
/// - Shopify retries 8 times in 4 hours: <https://shopify.dev/docs/apps/build/webhooks/troubleshooting-webhooks>.
/// - GitHub allows redelivery, manually or through its API, for 3 days:
///   <https://docs.github.com/webhooks/testing-and-troubleshooting-webhooks/redelivering-webhooks>.
/// - SQS keeps messages for up to 14 days; moving to a FIFO dead-letter queue restarts that period.
/// - Pub/Sub keeps messages for up to 31 days if the topic is configured to.
const SOURCES: [(&str, u64); 7] = [
    ("kafka", 7 * DAY_MS),
    ("stripe", 30 * DAY_MS),
    ("shopify", 4 * HOUR_MS),
    ("github", 3 * DAY_MS),
    ("sqs", 14 * DAY_MS),
    ("sqs_fifo", 28 * DAY_MS),
    ("pubsub", 31 * DAY_MS),
];

/// Generates a tuple of the sources and the margin, for the CLI.
pub fn redelivery_table() -> TokenStream {
    let sources = SOURCES.map(|(name, window)| quote!((#name, #window)));
    quote!((&[#(#sources),*], #MARGIN_MS))
}

/// A system that redelivers messages.
pub struct Source {
    pub name: Ident,
    /// The redelivery window in milliseconds.
    pub window: u64,
}

impl Source {
    /// Returns the shortest retention, in milliseconds, that outlasts this source's redeliveries.
    pub fn required_retention(&self) -> u64 {
        self.window.saturating_add(MARGIN_MS)
    }
}

/// The value of the `retention` option.
pub struct Retention {
    pub literal: LitStr,
    pub milliseconds: u64,
}

pub fn retention(input: ParseStream) -> Result<Retention> {
    let (literal, milliseconds) = duration::parse(input, "`retention`", "14 days")?;
    if milliseconds < MIN_RETENTION_MS {
        let message = "`retention` must be at least `\"1 day\"`, the longest handler `timeout`";
        return Err(Error::new(literal.span(), message));
    }
    Ok(Retention { literal, milliseconds })
}

pub fn sources(input: ParseStream) -> Result<Vec<Source>> {
    if !input.peek(token::Bracket) {
        return Err(input.error("`redelivered_by` must be a list, such as `[kafka, stripe(\"3 days\")]`"));
    }
    let content;
    let brackets = bracketed!(content in input);
    let sources = Punctuated::<Source, Token![,]>::parse_terminated_with(&content, source)?;
    if sources.is_empty() {
        let message = "`redelivered_by` is empty; list a source, such as `[kafka]`, or remove the option";
        return Err(Error::new(brackets.span.join(), message));
    }
    Ok(sources.into_iter().collect())
}

fn source(input: ParseStream) -> Result<Source> {
    let name: Ident = input.parse().map_err(|error| {
        Error::new(error.span(), "expected the name of a source, as in `[kafka, stripe(\"3 days\")]`")
    })?;
    let word = name.to_string();
    let Some((_, known)) = SOURCES.iter().find(|(source, _)| *source == word) else {
        let words = SOURCES.map(|(source, _)| source);
        let message = format!(
            "unknown source `{word}`; {}. For any other source, set `retention` longer than its redelivery window",
            suggest(&word, &words)
        );
        return Err(Error::new(name.span(), message));
    };
    if !input.peek(token::Paren) {
        return Ok(Source { name, window: *known });
    }
    let content;
    parenthesized!(content in input);
    let (_, window) = duration::parse(&content, &format!("the redelivery window of `{word}`"), "3 days")?;
    if window == 0 {
        return Err(Error::new(
            name.span(),
            format!("the redelivery window of `{word}` must be greater than zero"),
        ));
    }
    if content.is_empty() { Ok(Source { name, window }) } else { Err(content.error("expected one duration")) }
}
