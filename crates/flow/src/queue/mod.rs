//! Schedules the messages of one queue for one handler.
//!
//! [`QueueScheduler`] acknowledges a message only after its batch has committed. It retries in the process, because
//! brokers count each return and drop a message at a limit. For the same reason it receives nothing during a database
//! outage, extends the deadlines of what it holds, and stores a message in the database before the broker can drop it.

mod announce;
mod backlog;
mod connection;
mod crowding;
mod dispatch;
mod finish;
mod give_back;
mod handover;
mod passed_over;
mod prefetch;
mod protocol;
mod rescue;
mod scheduler;
mod server_run;
mod stall;

pub(crate) use give_back::BUSY_FOR;
pub use prefetch::first_prefetch;
pub use protocol::{
    Arrival, HoldLimits, ParkReason, QueueAction, QueueBatch, QueueConfig, QueueEvent, QueueStop, Settlement,
    Ticket,
};
pub use rescue::start_delay;
pub use scheduler::{QueueScheduler, QueueSnapshot};
pub use server_run::ServerRun;
pub use stall::{BacklogProbe, QueueStall, QueueStallDetector};
