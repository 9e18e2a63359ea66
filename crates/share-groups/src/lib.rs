//! The Kafka share group source.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
//!
//! It sends the share protocol's requests itself, over krafka's connections. krafka's `ShareConsumer` cannot poll while
//! it holds a record, and cannot acknowledge a record once its partition is reassigned.
//!
//! The broker archives a record at its delivery limit without telling anyone. Two rules recover such a record:
//!
//! 1. Every lost delivery raises the group's epoch. A crash or a shutdown does so by itself, and a member that loses a
//!    lock rejoins (`membership`).
//! 2. If the epoch rose by the delivery limit while a record was in flight, the source rereads it from the topic
//!    (`audit`, `reread`). The inbox drops the duplicates.
//!
//! The same rereads cover records that the broker skips after a log truncation, or never reaches behind a large aborted
//! transaction (`survey`).
#![cfg(feature = "client")]

mod acknowledgement;
mod audit;
mod client;
mod coordinator;
mod error;
mod fetcher;
mod membership;
mod offsets;
mod reader;
mod records;
mod reread;
mod security;
mod session;
mod settings;
mod source;
mod start;
mod survey;

pub use source::ShareGroup;
