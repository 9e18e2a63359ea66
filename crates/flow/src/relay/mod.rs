//! Decides which outbox events a relay sends next, so that a backlog or a failure delays only its own topic or key.
//!
//! Topics and keys take turns: the relay reads the oldest events, takes a turn's worth of each key, and reads on without
//! the keys that it has served until none is left. It remembers where their events start, so it passes a backlog once.
//!
//! Topics share rounds until one of their events fails. That topic is then isolated: it gets rounds of its own, which
//! alternate with the shared ones, and it backs off if they fail too. Every round takes a key's events from the oldest
//! on, so isolation cannot reorder them. The state is in memory, and a new relay rebuilds it from its first failures.

mod cluster;
mod cursors;
mod round;
mod round_robin;
mod route;
mod scheduler;
mod selection;
mod size;
mod suspects;

pub use self::cluster::{Admission, ClusterNames, cluster_of};
pub use self::round::{Round, RoundResult, RoundShape, SendOutcome};
pub use self::round_robin::RelayRoundRobin;
pub use self::route::{RouteDecision, StoredRoute};
pub use self::scheduler::RelayScheduler;
pub use self::selection::{EventRow, Read, Readiness, Selection, ShardLimits, ShardRead};
pub use self::suspects::Attempt;
