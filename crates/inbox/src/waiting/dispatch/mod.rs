//! Runs the statements that find and lease waiting rows. [`handstamp_flow::waiting`] has the policy and its invariants.
//!
//! 1. **The lease tests `may_run` again**, because the search only suggests rows. Checked by
//!    `a_job_that_commits_late_waits_for_the_running_one_of_its_key`.
//! 2. **Searches use indexes, whatever the statistics say**, because a backlog grows faster than those are updated. So they
//!    follow `prepare_search`. `idle_workers_read_no_postponed_messages` checks how much they read.

mod search;
mod statements;
mod successors;
mod tenant_statements;
mod tenants;

use std::time::{Duration, Instant};

use super::{WaitingRow, transitions};
use crate::db::{ConsumerId, Timed as _, floors};
use crate::failure::Failure;
use crate::transaction::{Connections, Transaction, TransactionStore};
use crate::waiting::rate_limits;
use handstamp_flow::waiting::{LeaseStep, LeaseTransaction};

/// Whose messages to lease, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest {
    pub consumer: ConsumerId,
    /// Whether an early message is followed by the next versions of its entity.
    pub follows_versions: bool,
    pub duration: Duration,
}

/// Leases messages that may run, from the next keys of the round-robin. Each is followed by successors that can run after it.
/// Those need no lease, because no worker can lease them until their predecessor closes.
pub async fn lease<DB: TransactionStore>(
    connections: &Connections<DB>,
    steps: &mut LeaseTransaction,
    request: LeaseRequest,
) -> Result<Vec<Vec<WaitingRow>>, Failure> {
    let LeaseRequest { consumer, follows_versions, duration } = request;
    let (now, limits) = (steps.began(), steps.tenant_limits());
    let by_tenant = limits.is_some();
    let mut transaction = Transaction::begin_search(connections).await?;
    let connection = transaction.connection();
    let leased = async {
        let floor = match steps.floors() {
            Some(floors) => floors::of_waiting::<DB>(connection, consumer, floors, now).await?,
            None => 0,
        };
        let started = Instant::now();
        let mut step = steps.start();
        let ids = loop {
            step = match step {
                LeaseStep::Scan(scan) => {
                    let page = search::scan::<DB>(connection, consumer, scan, floor, by_tenant).await?;
                    steps.scanned(scan, page, started.elapsed().into())
                }
                LeaseStep::FindNewest => steps
                    .found_newest(search::newest_key::<DB>(connection, consumer, floor, by_tenant).await?),
                LeaseStep::Admit(tenants) => steps.admitted(
                    tenants::loads::<DB>(connection, consumer, &tenants, limits.unwrap_or_default()).await?,
                ),
                LeaseStep::Find(shares) => {
                    let rows = search::shares::<DB>(connection, consumer, &shares, floor, by_tenant).await?;
                    steps.found(rows.into_iter().zip(shares))
                }
                LeaseStep::Lease(ids) => break ids,
                LeaseStep::End => return Ok(Vec::new()),
            };
        };
        let mut heads = transitions::lease::<DB>(connection, consumer, &ids, duration, floor).await?;
        let reserved = steps.leased(heads.iter().map(WaitingRow::as_leased));
        rate_limits::reserve::<DB>(connection, consumer, reserved).await?;
        heads.sort_by_cached_key(|head| ids.iter().position(|id| *id == head.id));
        successors::read::<DB>(connection, steps, heads, follows_versions, floor).await
    };
    let leased = leased.timed::<DB>("leasing held messages").await?;
    transaction.commit().await?;
    Ok(leased)
}
