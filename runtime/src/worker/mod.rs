//! Builds a worker, and supervises its sources and maintenance tasks.

mod brokers;
mod builder;
mod config;
mod consumer;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "testing")]
mod pending;
mod run;
mod server;
mod sharing;
mod shutdown;
mod sink;
mod start;
mod tasks;

pub use builder::{Serves, Worker, WorkerBuilder};
#[cfg(feature = "kafka")]
pub use kafka::{ConsumerList, List, Listed};
#[cfg(feature = "testing")]
pub use pending::{PendingRun, run_pending, run_with_retries};
pub use server::Shutdown;
