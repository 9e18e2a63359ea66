//! The rows of the `dead_letters` table: jobs, stored messages and dead letters. A record is copied byte for byte in
//! the transaction that advances the progress past it. `may_run` defines when a row may run.

pub(crate) mod may_run;

pub mod backlog;
pub mod blockers;
pub mod dispatch;
pub(crate) mod job_copies;
pub(crate) mod job_state;
pub(crate) mod job_status;
pub(crate) mod key_set;
pub(crate) mod order_keys;
pub(crate) mod park;
pub mod rate_limits;
mod row;
pub mod tenants;
pub mod transitions;
pub mod versions;

pub(crate) use self::park::key_hash;
pub use self::park::{NewRow, digest, park};
pub(crate) use self::row::ROW;
pub use self::row::{SUMMARY_BYTES, WaitingRow};
use crate::failure::{Failure, FailureKind};
pub use handstamp_flow::waiting::WaitingState;

/// The `source` of a message that has no tracked position.
pub const DIRECT_SOURCE: &str = "apply";

/// The `unit` of a message that is ordered with no other.
pub const NO_UNIT: i32 = -1;

/// The outcome of a replay that called the handler.
pub const REPLAYED: &str = "replayed";

/// The outcome of a replay that found its key in the inbox.
pub const APPLIED_ELSEWHERE: &str = "applied_elsewhere";

/// The outcome of a replay that skipped the message, because its entity had moved past its version.
pub const STALE: &str = "stale";

/// The outcome of a waiting copy of a message that has a final dead letter.
pub const DUPLICATE: &str = "duplicate";

/// The outcome of a dead letter that an operator dropped.
pub const DROPPED: &str = "dropped";

/// The header of a message whose payload an operator has replaced.
pub const CORRECTED: &str = "handstamp_corrected";

/// The `replay_error` of a dead letter whose replay was cancelled or cut off by a limit. It is a state, stored as
/// text: a `blocked` dead letter that has it is not replayed automatically after its predecessor.
pub const STOPPED: &str = "stopped by an operator";

/// The failure of a transaction whose waiting row is no longer its own.
pub(crate) fn superseded() -> Failure {
    Failure::new(FailureKind::Superseded, "another worker or an operator closed or changed the dead letter")
}
