//! Simulates retries from the database beside live Kafka records, with handlers whose effects do not commute.
//!
//! It runs both schedulers and the decisions of [`handstamp_flow::waiting`]. Traffic continues through and after each fault.

mod database;
mod handlers;
mod runner;
mod scenario;
mod transaction;
mod worker;
mod world;

pub(crate) use world::RecoveryWorld;
