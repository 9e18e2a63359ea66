//! Runs batches for every source. A source decides which messages may run and how to acknowledge them.

mod calls;
mod delayed_writes;
mod isolation;
pub(crate) mod report;
mod resources;
mod runner;
mod waiting;
mod writer;

pub(crate) use handstamp_inbox::apply::ParkRequest;
pub(crate) use resources::{BatchResources, Slot};
pub(crate) use runner::{BatchRequest, BatchResult, BatchRunner, CrashStore};
pub(crate) use waiting::{WaitingBatch, WaitingMessage};
