//! Verifies webhook requests and applies them as messages.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![deny(missing_docs)]

pub mod body;
mod endpoint;
mod events;
mod headers;
mod scheme;
mod signature;
mod target;
mod verifier;
mod webhook;

pub use scheme::InvalidSecret;
pub use signature::Signature;
pub use verifier::{Verifier, VerifyError};
pub use webhook::{Webhook, webhook, webhook_with_state};
