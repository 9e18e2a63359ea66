//! Routes for axum: verified webhooks, and requests with an `Idempotency-Key`.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![deny(missing_docs)]

pub mod body;
mod endpoint;
mod events;
mod headers;
mod receiver;
mod scheme;
mod signature;
mod target;
mod verifier;
mod webhook;

pub use endpoint::{Endpoint, ScopeFromExtractor, endpoint, endpoint_with_state};
pub use scheme::InvalidSecret;
pub use signature::{Signature, sign_webhook};
pub use verifier::{Verifier, VerifyError};
pub use webhook::{Webhook, webhook, webhook_with_state};
