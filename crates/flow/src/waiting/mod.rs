//! Dispatches waiting messages: the jobs, stored and rescued messages, retries and replays that wait in the database.
//! [`Dispatcher`] describes when a job starts.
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
//! 3. **No key or tenant waits for another's backlog.** One tenant's 50,000 jobs must not delay another's only job, so a worker
//!    queues keys and tenants instead of messages, and serves them round-robin. Checked by
//!    `a_key_does_not_wait_for_anothers_backlog` and the simulation's `BoundedWait`.
//! 4. **Rows that cannot run have a bounded cost.** An outage can leave millions. Rows that are not due are never read, and
//!    scans pause in proportion to the rows that they read. Checked by `idle_workers_read_no_postponed_messages` and
//!    `an_idle_search_reads_no_more_beside_ten_times_the_blocked_rows`.
//! 5. **Failing retries leave room for untried messages.** They would otherwise fill every slot, and load the service that
//!    is failing. Checked by `failing_retries_are_not_prefetched`, `new_jobs_pass_failing_ones_without_keys` and
//!    `an_outage_gets_fewer_retries_as_it_lasts_however_many_are_due`.
//! 6. **An ordering unit has one call at a time**, live or waiting, in any process. A handler that reads and then writes
//!    would otherwise lose an update. [`UnitLocks`] chooses the locks. Checked by the simulation's `NoneOverlapped`.
//! 7. **No message passes a dead letter that holds its key.** A retry would otherwise overwrite a newer event.
//!    [`HoldRule`](crate::HoldRule) says which do. Checked by the simulation's `NoneStale`.
//! 8. **A tenant's row is leased only in that tenant's turn.** The store counts the tenant's leases and adds to them under one
//!    lock, so its limits hold across processes. Checked by the simulation's `WithinLimits`.
//!
//! The tests are in this crate and in `tests/suites/transaction/both/dispatch`. The simulation is `tests/sim/src/recovery`.

mod backoff;
mod deferred;
mod dispatcher;
mod failing_keys;
mod lease;
mod limits;
mod permits;
mod read_ahead;
mod retry_limit;
mod round_robin;
mod search;
mod state;
mod tenant_failures;
mod tenants;
mod trials;
mod turns;
mod unit;

pub(crate) use backoff::local_backoff;
pub use backoff::unit_backoff;
pub use dispatcher::{DispatchOptions, Dispatcher, LeaseEnd, NextLease, ParkCause};
pub use lease::{Candidate, LeaseQuota, LeaseStep, LeaseTransaction, LeasedRow, MAX_LEASE_BYTES, ShareRows};
pub use round_robin::{DuePosition, KeyShare, ShareKey};
pub use search::{Page, Scan};
pub use state::{WaitingColumns, WaitingState};
pub use tenants::{Tenant, TenantLimits};
pub use turns::{TenantLoad, take_unassigned};
pub use unit::{Route, UnitAccess, UnitLocks};
