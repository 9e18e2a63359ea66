//! The rules for retries, batches and failing handlers, which apply to every source.

pub(crate) mod batcher;
pub(crate) mod call_groups;
pub(crate) mod chains;
pub(crate) mod circuit;
pub(crate) mod contention;
pub(crate) mod crash;
pub(crate) mod failure_policy;
pub(crate) mod ingest;
pub(crate) mod isolation;
mod linger;
pub(crate) mod policy;
pub(crate) mod rate_limit;
pub(crate) mod recent_keys;
pub(crate) mod retry;
pub(crate) mod retry_schedule;
pub(crate) mod retry_slots;
pub(crate) mod shutdown;
pub(crate) mod sizer;
pub(crate) mod slowdown;
pub(crate) mod throttle;
pub(crate) mod unrecorded;
pub(crate) mod verdict;
pub(crate) mod writer_gap;
