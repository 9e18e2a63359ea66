//! Avro decoding with a schema registry.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![cfg(feature = "client")]

mod config;
mod fetch;
mod normalize;
mod proto_file;
mod registry;
mod schema;

pub use registry::SchemaRegistry;
