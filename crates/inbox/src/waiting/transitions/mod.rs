//! Every write to `dead_letters`, with a function per transition. [`WaitingState`](crate::waiting::WaitingState) names the states.
//!
//! | File | From | To |
//! |---|---|---|
//! | `arrival`, `bulk`, `jobs::insert` | No row | `Queued`, `Retrying`, `Dead`, `Blocked`, `Early` |
//! | `lease` | A row that may run | `Leased`, and back |
//! | `failure` | `Leased` | `Queued`, `Retrying`, `Dead`, `Early` |
//! | `close` | Any open state | `Closed`, and its successor to `Queued`; or no row |
//! | `job` | Every open copy of a job | `Closed`, or no row |
//! | `failure_job` | A job that is `Dead` or dropped | The same, and a new job to `Queued` |
//! | `replay` | A dead letter | `Replaying`, `Stopped` |
//! | `hold` | Any open state | The same, with another order key |
//! | `details` | Any state | The same |
//!
//! Each statement's `WHERE` is its precondition, so a transition that lost a race changes nothing.
//!
//! A search finds a key by its rows' due times. So a transition that lets a row run gives it a due time of now or
//! later, unless the worker that made it looks up that key next.

mod arrival;
mod bulk;
mod close;
mod details;
mod failure;
mod failure_job;
mod hold;
mod job;
mod lease;
mod repair;
mod replay;

pub(crate) use arrival::*;
pub(crate) use bulk::*;
pub(crate) use close::*;
pub use details::*;
pub use failure::*;
pub use failure_job::*;
pub use hold::*;
pub(crate) use job::*;
pub use lease::*;
pub(crate) use repair::*;
pub use replay::*;
