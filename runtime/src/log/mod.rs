//! The consumer loop for Kafka: one driver per consumer group, and a supervisor that restarts them when the topics that
//! match a pattern change.

mod batches;
mod completion;
mod config;
mod coverage;
mod driver;
mod forwarding;
mod handlers;
mod log_check;
mod ownership;
mod reporter;
mod retention;
mod running;
mod start;
mod start_error;
mod supervisor;
mod switch;
mod topics;

pub(crate) use config::{LogConfig, Subscription};
pub(crate) use supervisor::LogSupervisor;
