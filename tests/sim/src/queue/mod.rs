//! Runs several [`QueueScheduler`](handstamp_flow::queue::QueueScheduler)s against one broker and one database.
//!
//! Time jumps from event to event. A scheduler gets a tick only when it asks for one, so a missing wakeup is a stall.

mod broker;
mod database;
mod driver;
mod scenario;
mod timeline;
mod world;

pub(crate) use world::QueueWorld;
