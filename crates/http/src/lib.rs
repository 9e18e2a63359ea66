//! Verifies webhook requests and applies them as messages.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![deny(missing_docs)]

mod signature;
mod webhook;

pub use signature::Signature;
pub use webhook::{Webhook, webhook, webhook_with_state};
