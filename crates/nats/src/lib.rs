//! The NATS JetStream source and sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod api;
mod bookmark;
mod catch_up;
mod connection;
mod consumer;
mod delivery;
mod endpoint;
mod filter;
mod frame;
mod login;
mod position;
mod reader;
mod returned;
mod session;
mod settings;
mod sink;
mod socket;
mod source;
mod tls;

pub use endpoint::NatsEndpoint;
pub use sink::NatsSink;
pub use source::NatsStream;
