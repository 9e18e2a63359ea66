//! Simulates jobs through outages, bad deploys, kills and shutdowns, with up to 200 workers in each process.
//!
//! It drives the dispatcher and the queue scheduler as the runtime does. [`checks`] has what users rely on.

mod batch;
mod checks;
mod permits;
mod process;
mod scenario;
mod table;
mod tenants;
mod world;

pub(crate) use world::JobWorld;
