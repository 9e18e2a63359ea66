//! The consumer loop for Kafka: one driver per consumer group, and a supervisor that restarts them when the topics that
//! match a pattern change.

mod access;
mod completion;
mod config;
mod copies;
mod driver;
mod jobs;
mod log_check;
mod ownership;
mod report;
mod start;
mod supervisor;
mod topics;
mod windows;

pub(crate) use config::{LogConfig, Subscription};
pub(crate) use supervisor::LogSupervisor;
