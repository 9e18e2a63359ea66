//! The fault-free end of a seed, in which the running workers must recover on their own.

use std::time::Duration;

use anyhow::{Error, Result, ensure};
use tokio::time::{Instant, sleep, sleep_until};

use super::incident::Incident;
use super::plan::Plan;
use super::traffic::{drain, write_each};
use crate::faults::oracle::LeftParked;
use crate::faults::process::WorkerProcess;
use crate::faults::scenarios::services::until_none;
use crate::faults::testbed::Testbed;

/// The load continues for at least this long after the last fault.
const MIN_TRAFFIC: Duration = Duration::from_secs(3);
const READY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Part of the error that a worker logs when it rebuilds its client to recover a stalled partition.
const STALL_MESSAGE: &str = "stopped fetching";
/// New records per partition after the workers have caught up.
const PROBES: u64 = 5;
/// How many records the slowest Kafka consumer is behind the fastest.
const LAG_BETWEEN_CONSUMERS: &str = "
SELECT coalesce(max(total) - min(total), 0)::int8
FROM (SELECT (SELECT coalesce(sum(next), 0) FROM handstamp.progress WHERE consumer = c.id) AS total
      FROM handstamp.consumers c WHERE c.name IN ('laboratory', 'receipts')) AS totals";

/// Waits for the workers to recover while the load continues, so that their retries meet live events.
pub async fn under_load(testbed: &Testbed, plan: &Plan, faults_ended: Instant) -> Result<()> {
    drain(testbed).await?;
    // The audit counts the events that remain.
    LeftParked::after(faults_ended, &testbed.ledger.snapshot(), &mut testbed.connect().await?).await?;
    sleep_until(faults_ended + MIN_TRAFFIC).await;
    if plan.incident.is_some_and(Incident::causes_retries) {
        let started = Instant::now();
        while (0..plan.partitions()).any(|partition| testbed.journal.ready_since(partition).is_none()) {
            ensure!(started.elapsed() < READY_TIMEOUT, "a worker is not ready again after it caught up");
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Once the load has stopped, the workers must catch up, then process new records on every partition.
pub async fn after_load(testbed: &Testbed, members: &[WorkerProcess], earlier_stalls: usize) -> Result<()> {
    drain(testbed).await?;
    write_each(testbed, PROBES).await;
    drain(testbed).await?;
    // A second handler may have a group of its own.
    let what = "records were not processed by the second handler";
    until_none(testbed.database.pool(), LAG_BETWEEN_CONSUMERS, what).await?.map_err(Error::msg)?;
    ensure!(!members.iter().any(WorkerProcess::has_exited), "a worker exited and needs a restart");
    ensure!(count_stalls(members) == earlier_stalls, "a worker logged `{STALL_MESSAGE}` after the faults");
    Ok(())
}

pub fn count_stalls(members: &[WorkerProcess]) -> usize {
    members.iter().map(|member| member.count_errors(STALL_MESSAGE)).sum()
}
