//! The Google Cloud Pub/Sub source and sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod endpoint;
mod pull;
mod sink;
mod source;
mod subscription;

pub use google_cloud_auth;
pub use sink::PubSubSink;
pub use source::PubSub;
