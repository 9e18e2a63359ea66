//! The Redis Streams source.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod entry;
mod reply;
mod session;
mod source;

pub use source::RedisStream;
