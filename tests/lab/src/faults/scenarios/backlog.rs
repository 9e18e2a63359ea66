use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::sleep;

use crate::faults::load::{Mix, Slow};
use crate::faults::process::WAIT_TIMEOUT;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::APPLICATION;

pub const SCENARIO: Scenario = Scenario {
    id: "F22",
    what: "slow handlers with a large backlog",
    quotas: &[Quota::new(Fault::LongHandlers, 8, 200)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: true },
    run: |trial| Box::pin(run(trial)),
};

const PARTITIONS: i32 = 8;
/// The minimum lag of each partition.
const BACKLOG: i64 = 64;
/// Makes the whole backlog exceed a worker's memory limit.
const PADDING: usize = 700_000;
const MAX_POLL: u32 = 2_000;
const SLOW: Slow = Slow { usual: 60, long: 2_500 };

/// Runs a single worker, so no other can cause a rebalance. Its slow handlers must not get it evicted.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let mix = Mix { rate: 100, slow: Some(SLOW), backlog: BACKLOG, padding: PADDING, ..Mix::default() };
    let setup = Setup { partitions: PARTITIONS, mix, ..Setup::default() };
    let testbed = trial.testbed(setup.property("max.poll.interval.ms", MAX_POLL.to_string())).await?;
    until_full(&testbed).await?;
    let mut member = testbed.spawn_worker(&WorkerSpec::dynamic("0"));
    member.until_done(1).await?;
    let mut long = BTreeSet::new();
    while trial.wants(Fault::LongHandlers) {
        for transaction in long_transactions(&testbed).await? {
            if long.insert(transaction) {
                trial.injected(Fault::LongHandlers);
                trial.observed(Fault::LongHandlers);
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    let journal = Arc::clone(&testbed.journal);
    trial.close(testbed, vec![member]).await?;
    let counts = journal.counts();
    if counts.starts != u64::try_from(PARTITIONS)? || counts.rebuilds > 0 {
        trial.record_violation(format!("partitions were assigned {} times", counts.starts));
    }
    Ok(())
}

/// Waits until every partition has reached its maximum lag.
async fn until_full(testbed: &Testbed) -> Result<()> {
    let full = i64::from(PARTITIONS) * BACKLOG;
    let filled = async {
        while testbed.behind() < full {
            sleep(Duration::from_millis(50)).await;
        }
    };
    ensure!(tokio::time::timeout(WAIT_TIMEOUT, filled).await.is_ok(), "the backlog does not grow");
    Ok(())
}

/// Finds worker transactions that have been open for longer than `max.poll.interval.ms`.
async fn long_transactions(testbed: &Testbed) -> Result<Vec<(i32, String)>> {
    let long = sqlx::query_as(
        "SELECT pid, xact_start::text FROM pg_stat_activity
         WHERE datname = current_database() AND application_name = $1
           AND clock_timestamp() - xact_start > make_interval(secs => $2)",
    );
    let seconds = Duration::from_millis(MAX_POLL.into()).as_secs_f64();
    Ok(long.bind(APPLICATION).bind(seconds).fetch_all(&mut testbed.connect().await?).await?)
}
