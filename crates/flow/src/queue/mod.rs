//! Schedules the messages of one queue for one handler.
//!
//! [`QueueScheduler`] acknowledges a message only after its job has committed. It retries in the process, because
//! brokers count each return and drop a message at a limit. For the same reason it receives nothing during a database
//! outage, and extends the deadlines of what it holds.

mod backlog;
mod jobs;
mod link;
mod protocol;
mod rescue;
mod scheduler;
mod search;

pub use protocol::{
    Arrival, HoldLimits, ParkReason, QueueAction, QueueConfig, QueueEvent, QueueJob, QueueStop, Settlement,
    Ticket,
};
pub use scheduler::{QueueScheduler, QueueSnapshot};
pub use search::{HeldSearch, Page, Scan};
