//! Runs the same workloads on both schedulers.

mod batching;
mod harness;
mod outages;
mod waiting;
