use crate::Outcome;

/// Why a transaction could not process its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AbortReason {
    /// The database or the connection failed.
    Environment,
    /// The connection was lost at COMMIT, which may or may not have happened.
    Unknown,
    /// The handler returned an error, panicked, timed out or swallowed a database error.
    Handler,
    /// The handler rejected the message permanently.
    Rejected,
    /// The key or an argument cannot be decoded from the message.
    Unreadable,
    /// The batch was cancelled, or the message is no longer blocked, or is early and returned to the caller. It must run
    /// again.
    Cancelled,
    /// The database lost acknowledged commits from the progress row.
    WentBack,
    /// The worker is fenced: the progress row was reset, or belongs to another topic.
    Superseded,
    /// The handler committed or rolled back the transaction itself.
    TransactionEnded,
    /// The consumer is not registered.
    Unregistered,
    /// A configuration error prevents any message from running.
    Misconfigured,
}

impl From<AbortReason> for Outcome {
    fn from(abort_reason: AbortReason) -> Self {
        match abort_reason {
            AbortReason::Environment => Self::Environment,
            AbortReason::Unknown => Self::Unknown,
            AbortReason::Handler => Self::Failed,
            AbortReason::Rejected | AbortReason::Unreadable => Self::Rejected,
            AbortReason::Cancelled => Self::Cancelled,
            AbortReason::WentBack => Self::WentBack,
            AbortReason::Superseded => Self::Superseded,
            AbortReason::TransactionEnded => Self::TransactionEnded,
            AbortReason::Unregistered | AbortReason::Misconfigured => Self::Misconfigured,
        }
    }
}
