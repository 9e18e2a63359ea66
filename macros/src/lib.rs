//! `#[idempotent]`: makes an `async fn` the handler of a consumer.
//!
//! # How the attribute is expanded
//!
//! Each step has its own files. Later steps rely on its output without checking it again.
//!
//! | step | file |
//! |---|---|
//! | the attribute as `name = value` | `args.rs` |
//! | the function's signature; its body is never parsed | `function.rs` |
//! | the typed options | `options.rs` |
//! | keys | `key.rs`, `recipe.rs`, `pointer.rs`, `ignored.rs` |
//! | other option values | `filter.rs`, `version.rs`, `duration.rs`, `window.rs`, `format.rs`, `keyword.rs` |
//! | whether the options fit together | `rules.rs` |
//! | whether the function can be a handler, by tokens alone | `handler.rs`, `types.rs` |
//! | the validated model, or all errors at once | `model.rs`, `errors.rs`, `spelling.rs` |
//! | the generated code | `expand.rs`, `setting.rs` |
//! | the placeholder for an invalid handler | `fallback.rs` |
//! | lists of handlers, `consumers![…]` | `consumers.rs` |
//!
//! Checks that need types (is this an extractor, a connection, a result?) are left to the bounds of
//! `Handler` and `Takes`, whose messages the compiler reports at the type as the user wrote it. Every such
//! message is pinned by a file under `tests/attribute`.
#![forbid(unsafe_code)]
#![deny(missing_docs)]

mod args;
mod consumers;
mod duration;
mod errors;
mod expand;
mod fallback;
mod filter;
mod format;
mod function;
mod handler;
mod ignored;
mod key;
mod keyword;
mod model;
mod options;
mod pointer;
mod rate_limit;
mod recipe;
#[cfg(test)]
mod recorded_errors;
mod rules;
mod schedule;
mod setting;
mod spelling;
mod tenant;
mod types;
mod version;
mod window;

use proc_macro::TokenStream;

// These override the page's own link definitions. They are URLs because this crate cannot name `handstamp`.
#[doc = "[batching]: ../handstamp/docs/batching/index.html"]
#[doc = "[expansion]: ../handstamp/docs/expansion/index.html"]
#[doc = "[external-calls]: ../handstamp/docs/external_calls/index.html"]
#[doc = "[failures#circuit-breaker]: ../handstamp/docs/failures/index.html#circuit-breaker"]
#[doc = "[failures]: ../handstamp/docs/failures/index.html"]
#[doc = "[formats]: ../handstamp/docs/formats/index.html"]
#[doc = "[getting-started#handle-several-event-types]: ../handstamp/docs/getting_started/index.html#handle-several-event-types"]
#[doc = "[job-outcomes#react-to-a-final-failure]: ../handstamp/docs/job_outcomes/index.html#react-to-a-final-failure"]
#[doc = "[jobs]: ../handstamp/docs/jobs/index.html"]
#[doc = "[keys]: ../handstamp/docs/keys/index.html"]
#[doc = "[requests]: ../handstamp/docs/requests/index.html"]
#[doc = "[retention]: ../handstamp/docs/retention/index.html"]
#[doc = "[schedules]: ../handstamp/docs/schedules/index.html"]
#[doc = "[services#wrap-each-handler-call]: ../handstamp/docs/services/index.html#wrap-each-handler-call"]
#[doc = "[tenants]: ../handstamp/docs/tenants/index.html"]
#[doc = "[timers]: ../handstamp/docs/timers/index.html"]
#[doc = "[upgrading]: ../handstamp/docs/upgrading/index.html"]
#[doc = "[versions]: ../handstamp/docs/versions/index.html"]
#[doc = ""]
#[doc = include_str!(concat!(env!("HANDSTAMP_DOCS"), "/reference/attribute.md"))]
#[proc_macro_attribute]
pub fn idempotent(attribute: TokenStream, item: TokenStream) -> TokenStream {
    expand::idempotent(attribute.into(), &item.into()).into()
}

/// Lists handlers and their topics for `WorkerBuilder::consumers`:
/// `consumers![credit => "wallet.deposits", audit => ["wallet.deposits", "wallet.refunds"]]`.
///
/// A topic is anything that converts into `Arc<str>`. If a handler exists only under a `#[cfg(…)]`, put the same
/// `#[cfg(…)]` on its entry.
///
/// Two handlers with the same consumer name cause a compile error, because each would skip the messages that the other
/// has applied.
#[proc_macro]
pub fn consumers(handlers: TokenStream) -> TokenStream {
    consumers::consumers(handlers.into()).into()
}

/// Emits the annotated struct, followed by the implementation in the attribute. Not public API.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn beside(implementation: TokenStream, mut declaration: TokenStream) -> TokenStream {
    declaration.extend(implementation);
    declaration
}

/// Expands to the redelivery windows of `redelivered_by`, for the CLI. Not public API.
#[doc(hidden)]
#[proc_macro]
pub fn known_redeliveries(_: TokenStream) -> TokenStream {
    window::redelivery_table().into()
}
