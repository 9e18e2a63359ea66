use crate::{AbortReason, ClaimStatus, ClaimedRow, TransactionTask};

/// An instruction from the transaction machine to the executor. Messages are identified by their index in the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Open a transaction. For `TransactionTask::Apply` the handler runs in it, and opening it is cancellable. For
    /// `TransactionTask::Park` it is a short transaction that only writes.
    Begin(TransactionTask),
    /// Claim all keys, in the same order as every other transaction. Messages without a key are only checked.
    Claim,
    /// Release unused claims ([`crate::TransactionMachine::is_released`]), because a stored key marks its message as
    /// applied.
    ReleaseClaims,
    /// Call the handler for one message. Cancellable.
    Call(usize),
    /// Call the handler once for all new messages ([`crate::TransactionMachine::is_handled`]). Cancellable.
    CallTogether,
    /// Write the effects that the handler recorded. Cancellable.
    Write,
    /// Write a dead letter, or persist a message for background processing.
    Park(usize),
    /// Verify the transaction and the progress rows ([`crate::TransactionMachine::ceiling`]), then advance the rows.
    /// If there are any, the executor sends COMMIT to PostgreSQL in the same round trip. No step may write after this one.
    Guard,
    /// Commit, or report the result of the COMMIT that was sent with the guard.
    Commit,
    /// Roll back, or close the connection. The result may replace the reason, for example if the connection turns out
    /// to be lost.
    RollBack(AbortReason),
    /// Close the connection, because the handler ended the transaction. Then park the handler's messages
    /// ([`crate::TransactionMachine::is_handled`]) in a new transaction.
    ParkInDoubt,
    /// Stop. On success, [`crate::TransactionMachine::dispositions`] returns each message's outcome. On failure, no
    /// message counts as processed.
    End(Result<(), AbortReason>),
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The step succeeded.
    Done,
    /// The handler call is done, and the batch has held its locks for too long to make another.
    Overdue,
    /// The claim succeeded.
    Claimed {
        /// One status per message, in batch order.
        statuses: Vec<ClaimStatus>,
        /// Each partition's progress row, if its identity and incarnation match.
        rows: Vec<Option<ClaimedRow>>,
    },
    /// The step failed, or its outcome is unknown.
    Failed(AbortReason),
}
