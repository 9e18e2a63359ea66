//! The Redis Streams source and sink.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod entry;
mod reply;
mod session;
mod sink;
mod source;

pub use sink::RedisSink;
pub use source::RedisStream;
