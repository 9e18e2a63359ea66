//! The RabbitMQ source and sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod confirms;
mod consumer;
mod delivery;
mod endpoint;
mod management;
mod reader_lock;
mod repair;
mod session;
mod sink;
mod socket;
mod source;
mod tags;
mod wire;

pub use sink::RabbitMqSink;
pub use source::RabbitMq;
