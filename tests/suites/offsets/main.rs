//! Start offsets, progress and offset commits, on a real broker and a real database.

mod ledger;
mod log;
mod member;
mod scene;

mod back_in_time;
mod back_pressure;
mod cluster_id;
mod decisions;
mod gaps;
mod leaders;
mod lost_assignment;
mod membership;
mod newcomers;
mod off_log;
mod partitions_added;
mod poll_thread;
mod rebalance;
mod records;
mod recreated;
mod stalls;
mod start;
mod watermark;
