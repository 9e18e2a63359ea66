//! Why a batch ended without a commit, although nothing failed.

/// The cause of a [`FailureKind::Cancelled`](crate::failure::FailureKind::Cancelled).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CancelCause {
    /// A shutdown, a rebalance, a time limit or a client that left.
    Interrupted,
    /// The handler returned `postpone`.
    Postponed,
    /// Other messages of its ordering unit must run or finish first.
    BehindWaiting,
    /// The same, and the first of those has failed.
    BehindFailed,
    /// It waited for its unit, so its snapshot is out of date.
    OldSnapshot,
    /// The dead letter that blocked it has just closed.
    Unblocked,
    /// An earlier version of its entity is missing.
    Gap,
    /// Its external call must run before the transaction.
    CallDue,
    /// Another process has, or may have, the lease of its external call.
    CallElsewhere,
    /// Its external call has no permit under the rate limit yet.
    RateLimited,
    /// A schema registry is unavailable.
    RegistryOutage,
    /// The database server has been restarted or replaced since its queue was opened.
    OtherServerRun,
    /// A copy of the request is running.
    RequestInProgress,
    /// The handler left this state in a batch's transaction.
    LeftState(&'static str),
}

impl CancelCause {
    /// Returns whether the batch waits for other messages of its ordering unit.
    #[must_use]
    pub fn is_behind_waiting(self) -> bool {
        match self {
            Self::BehindWaiting | Self::BehindFailed | Self::OldSnapshot => true,
            Self::Interrupted
            | Self::Postponed
            | Self::Unblocked
            | Self::Gap
            | Self::CallDue
            | Self::CallElsewhere
            | Self::RateLimited
            | Self::RegistryOutage
            | Self::OtherServerRun
            | Self::RequestInProgress
            | Self::LeftState(_) => false,
        }
    }
}
