//! The table of changes to a reader, on each broker that keeps processed events.

mod nats;
mod redis;
mod share_groups;
pub mod table;
