//! The consumer loop. Connects Kafka, the scheduler and the inbox, and shuts them down in order.

mod access;
mod batching;
mod builder;
mod circuit;
mod completion;
mod config;
mod copies;
mod counters;
mod driver;
mod error;
mod heartbeat;
mod jobs;
mod log_check;
mod notice;
mod ownership;
mod replays;
mod report;
mod run;
mod shutdown;
mod start;
mod stored;
mod sweeper;
mod topics;
mod windows;

pub use builder::{ConsumerList, List, Listed, Serves, Worker, WorkerBuilder};
pub use error::WorkerError;
use handstamp_ops::Intervals;
pub use notice::Notice;
