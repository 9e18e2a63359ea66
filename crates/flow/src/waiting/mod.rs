//! Dispatches waiting messages: the jobs, stored and rescued messages, retries and replays that wait in the database.
//!
//! # Invariants
//!
//! 1. **Only the store decides whether a row may run.** Workers share nothing but the database, so the search only
//!    suggests rows, and the statement that leases them checks the store's definition of "may run". A mistake in the
//!    search can delay a message, but cannot reorder it. Checked by
//!    `a_job_that_commits_late_waits_for_the_running_one_of_its_key`.
//! 2. **Every due row is found.** Scans continue from a cursor, and a row can commit behind it, so some scans start from
//!    the first row. A key that another worker has leased is tried again, because that worker may stop. Checked by
//!    `a_row_that_commits_late_is_found` and `a_key_that_another_worker_has_is_tried_again`.
//! 3. **No key waits for another key's backlog.** One tenant's 50,000 jobs must not delay another's only job, so a worker
//!    queues keys instead of messages, and serves them round-robin. Checked by `a_key_does_not_wait_for_anothers_backlog`.
//! 4. **Rows that cannot run have a bounded cost.** An outage can leave millions. Rows that are not due are never read, and
//!    scans pause in proportion to the rows that they read. Checked by `idle_workers_read_no_postponed_messages` and
//!    `an_idle_search_reads_no_more_beside_ten_times_the_blocked_rows`.
//! 5. **Failing retries leave room for untried messages.** They would otherwise fill every slot, and load the service that
//!    is failing. Checked by `failing_retries_are_not_prefetched`, `new_jobs_pass_failing_ones_without_keys` and
//!    `an_outage_gets_fewer_retries_as_it_lasts_however_many_are_due`.
//! 6. **An ordering unit has one call at a time**, live or waiting, in any process. A handler that reads and then writes
//!    would otherwise lose an update. [`UnitLocks`] chooses the locks. Checked by the simulation's `NoneOverlapped`.
//! 7. **A key's retries apply in order, and before its later messages**, unless they keep failing while those succeed. An
//!    outage must not reorder a key, and one bad message must not stop a partition. [`CatchUp`] tells the two apart. Checked
//!    by `only_bad_messages_are_overtaken_whenever_an_outage_ends` and the simulation's `NoneStale`.
//!
//! The tests are in this crate and in `tests/suites/transaction/both/dispatch`. The simulation is `tests/sim/src/recovery`.
//!
//! # One lease
//!
//! 1. [`RetryLimit`] says how many retries may be leased. Under a rate limit, [`PermitRotation`] then chooses between
//!    retries and untried messages.
//! 2. [`WaitingSearch::scans`] asks for the rows that have become due, and their keys join the round-robin.
//! 3. [`WaitingSearch::shares`] divides the worker's room among the first keys. Each gets a [`KeyShare`], and then goes last.
//! 4. The store leases those rows, and reads as many of their successors as [`ReadAhead`] allows.
//! 5. A [`QueueScheduler`](crate::queue::QueueScheduler) runs them, and each result returns as a [`WaitingEvent`].
//!    [`DeferredRetries`] starts the next lease when a short retry delay ends.

mod backoff;
mod catch_up;
mod deferred;
mod failing_keys;
mod limits;
mod permits;
mod rank;
mod read_ahead;
mod recall;
mod retry_limit;
mod round_robin;
mod search;
mod state;
mod trials;
mod unit;

pub(crate) use backoff::local_backoff;
pub use backoff::unit_backoff;
pub use catch_up::{CatchUp, CatchUpBatch, CatchUpStep, MessageResult, RetryPage, RetryResult};
pub use deferred::DeferredRetries;
pub use limits::LeaseLimits;
pub use permits::PermitRotation;
pub use rank::Rank;
pub use read_ahead::ReadAhead;
pub use recall::{RecallBudget, RetryCost, RunMode};
pub use retry_limit::RetryLimit;
pub use round_robin::{DuePosition, KeyShare, ShareKey, ShareResult};
pub use search::{Page, Scan, WaitingEvent, WaitingSearch};
pub use state::{WaitingColumns, WaitingState};
pub use unit::{Route, UnitAccess, UnitLocks};
