//! The RabbitMQ source and sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod confirms;
mod delivery;
mod endpoint;
mod management;
mod prefetch;
mod session;
mod sink;
mod source;

pub use sink::RabbitMqSink;
pub use source::RabbitMq;
