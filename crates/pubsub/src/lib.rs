//! The Google Cloud Pub/Sub source.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod pull;
mod source;
mod subscription;

pub use google_cloud_auth;
pub use source::PubSub;
