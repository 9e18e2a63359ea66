//! Decides which outbox events a relay sends next, so that a failing topic delays only itself.
//!
//! Topics share rounds until one of their events fails. That topic is then isolated: it gets rounds of its own, which
//! alternate with the shared ones, and it backs off if they fail too. Every round takes a key's events from the oldest
//! on, so isolation cannot reorder them. The state is in memory, and a new relay rebuilds it from its first failures.

mod cluster;
mod round;
mod route;
mod scheduler;
mod size;

pub use self::cluster::{Admission, ClusterNames, cluster_of};
pub use self::round::{Round, RoundResult, SendOutcome};
pub use self::route::{RouteDecision, StoredRoute};
pub use self::scheduler::RelayScheduler;
