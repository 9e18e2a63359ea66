//! Runs batches for every source. A source decides which messages may run and how to acknowledge them.

mod catch_up;
mod held;
mod isolation;
pub(crate) mod report;
mod resources;
mod retry;
mod runner;
mod writer;

pub(crate) use held::{HeldBatch, HeldMessage, ParkRequest};
pub(crate) use resources::{BatchResources, Slot};
pub(crate) use runner::{BatchRequest, BatchResult, BatchRunner, CrashStore};
