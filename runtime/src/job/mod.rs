//! Runs batches for every source. A source decides which messages may run and how to acknowledge them.

mod catch_up;
mod held;
mod isolation;
pub(crate) mod report;
mod resources;
mod retry;
mod runner;
mod writer;

pub(crate) use held::{HeldJob, HeldMessage, ParkRequest};
pub(crate) use resources::{JobResources, Slot};
pub(crate) use runner::{CrashStore, JobRequest, JobResult, JobRunner};
