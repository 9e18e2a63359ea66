//! Schedules the records of a Kafka client, and checks its partitions' logs.
//!
//! One scheduler serves one Kafka client. Each partition has one lane ([`crate::LaneId`]) per handler. Depending on its
//! [`crate::Order`], a lane has one sub-lane or several concurrent ones. A sub-lane runs one batch at a time, in offset
//! order, and each batch takes an adaptive number of records from the front of the backlog. One batch can serve
//! sub-lanes of several partitions. A record is complete once all its handlers have processed it.
//!
//! Each lane has one progress row, which never advances past an unfinished record of any sub-lane. Partition state is
//! keyed by [`crate::Epoch`], so results from an earlier assignment cannot move the offsets of a later one.

pub(crate) mod action;
pub(crate) mod assignment;
pub(crate) mod config;
pub(crate) mod event;
mod lane;
mod partition;
pub(crate) mod processed;
pub(crate) mod pruning;
pub(crate) mod range;
pub mod reread;
mod routing;
pub(crate) mod scheduler;
pub(crate) mod snapshot;
pub(crate) mod stall;
pub mod start;
mod sub_lane;
pub mod switch;
pub mod truncation;
pub(crate) mod truncation_gate;
mod watermark;
