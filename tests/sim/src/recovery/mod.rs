//! Simulates retries from the database beside live Kafka records, with handlers whose effects do not commute.
//!
//! It runs both schedulers and the decisions of [`handstamp_flow::waiting`]. Traffic continues through and after each fault.
//! Some seeds also run a long incident on default options, and check that each message makes progress.

mod database;
mod handlers;
mod incident;
mod runner;
mod scenario;
mod transaction;
mod worker;
mod world;

pub(crate) use world::RecoveryWorld;
