//! The guard: the last check before COMMIT.

use super::Tracking;
use crate::db::ConsumerId;
use handstamp_flow::{ClaimedRow, NextOffset, Offsets};

/// The conditions that must hold just before COMMIT.
#[derive(Clone, Copy, Debug)]
pub struct Guard<'a> {
    /// The consumer that claimed.
    pub consumer: ConsumerId,
    /// The progress to write, in partition order. Empty if it is not tracked.
    pub partitions: &'a [GuardedPartition],
    /// Whether a batch must have left no transaction-scoped state.
    pub checks_state: bool,
}

/// One partition of a [`Guard`].
#[derive(Clone, Debug)]
pub struct GuardedPartition {
    /// The progress to write.
    pub tracking: Tracking,
    /// The lowest offset that this transaction applies or parks. If `passed` is above it, another worker has processed
    /// one of these messages since the claim.
    pub ceiling: i64,
    /// The offsets that this transaction applies. They detect the same race for offsets above `passed`.
    pub applied: Offsets,
}

/// The result of a guard.
#[derive(Debug)]
pub enum Guarded {
    /// The guard passed, and the transaction is still open.
    Passed,
    /// COMMIT was sent with the guard and had this result.
    Committed(sqlx::Result<()>),
    /// The guard failed and wrote nothing.
    Broken,
}

/// The reason a guard failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardFailure {
    /// The transaction that claimed has already ended.
    Ended {
        /// Whether it was committed, where the database can tell.
        committed: Option<bool>,
    },
    /// The stored progress is below the acknowledged progress.
    WentBack {
        /// The stored watermark.
        stored: i64,
        /// The watermark that had been committed.
        acknowledged: i64,
    },
    /// Committed out-of-order offsets above the watermark are missing from the row.
    Forgot {
        /// The stored watermark.
        stored: i64,
    },
    /// The progress row is gone or belongs to another incarnation.
    Superseded,
    /// Another worker has processed the message.
    Overtaken,
    /// The batch has changed this transaction-scoped state.
    LeftState(&'static str),
}

impl GuardFailure {
    /// Returns what is wrong with a progress row, unless it has all that the worker expects.
    pub(crate) fn of_row(tracking: &Tracking, row: Option<ClaimedRow>) -> Option<Self> {
        let Some(ClaimedRow { next: NextOffset(stored), lost_ahead, .. }) = row else {
            return Some(Self::Superseded);
        };
        if stored < tracking.acknowledged {
            return Some(Self::WentBack { stored, acknowledged: tracking.acknowledged });
        }
        lost_ahead.then_some(Self::Forgot { stored })
    }
}
