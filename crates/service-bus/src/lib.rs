//! The Azure Service Bus source and sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod admin;
mod buffer;
mod client;
mod connection;
mod credential;
mod credit;
mod delivery;
mod encoding;
mod error;
mod frames;
mod link;
mod management;
mod namespace;
mod node;
mod reader;
mod receipt;
mod sender;
mod settings;
mod settlement;
mod sink;
mod source;

pub use sink::ServiceBusSink;
pub use source::ServiceBus;
