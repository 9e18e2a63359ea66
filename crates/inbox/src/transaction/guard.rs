//! The guard: the last check before COMMIT. The statement that checks a progress row also advances it, so no worker can intervene.
//!
//! | What must hold | Otherwise | Test |
//! |---|---|---|
//! | 1. The claim's transaction is still open | Keys and writes commit separately | `a_commit_in_the_handler_parks_the_whole_batch` |
//! | 2. The row has the same cluster, topic id and incarnation | A reset is overwritten | `a_reset_while_the_handler_runs_undoes_it` |
//! | 3. It covers every acknowledged offset | Lost commits are skipped | `a_restore_while_the_handler_runs_undoes_it` |
//! | 4. No other worker has processed these offsets | A message is parked and applied | `a_message_is_not_applied_while_it_is_parked` |
//! | 5. A batch left no temporary table, nor a setting that `guard_many` lists | One message affects the next | `tests/suites/transaction/postgres/sharing.rs` |
//!
//! On PostgreSQL, `postgres/guard.rs` calls the routines in `schema/postgres.sql`, which change only with a new migration.
//! `guard_many` checks all five, with `guard_ahead` for 3 and 4 on out-of-order offsets. Its fast path `guard_one`
//! repeats 1 to 4. Without partitions, `guard_none`, `guard_rows` or `guard` in `postgres/mod.rs` checks 1. In that case, or if the handler takes a role,
//! `inspect_batch` checks 5 before the guard.
//!
//! On SQLite, `guard` in `sqlite/mod.rs` checks 1 to 4. On both, `diagnose` finds the [`GuardFailure`], and `save_progress` in
//! `consumers/progress` repeats 2 and 3.

use std::time::Duration;

use super::Tracking;
use super::claim::ClaimRequest;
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
    /// The waiting rows to close, if the guard commits.
    pub closing: Option<&'a Closing>,
    /// Whether COMMIT is the next statement, and can share the guard's round trip.
    pub may_commit: bool,
    /// The claim of the message that runs next, which can share that round trip too.
    pub next: Option<&'a ClaimRequest<'a>>,
}

/// The arguments of `close_applied`.
#[derive(Debug)]
pub struct Closing {
    pub ids: Vec<i64>,
    pub outcomes: Vec<&'static str>,
    pub kept: Vec<i64>,
    pub lease: Duration,
    /// The error that marks a stopped row.
    pub stopped: &'static str,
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
    /// Another worker or an operator has closed a waiting row.
    Closed,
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
