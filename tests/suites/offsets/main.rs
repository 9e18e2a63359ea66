//! Start offsets, progress and offset commits, on a real broker and a real database.

mod fixture;
mod ledger;
mod log;
mod member;

mod back_pressure;
mod cluster_id;
mod gaps;
mod leaders;
mod lost_assignment;
mod membership;
mod new_group;
mod out_of_range;
mod partitions_added;
mod poll_thread;
mod rebalance;
mod records;
mod recreated;
mod resets;
mod restores;
mod stalls;
mod start;
mod unanswered;
mod watermark;
