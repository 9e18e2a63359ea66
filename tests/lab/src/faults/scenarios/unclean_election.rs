//! Log truncation by an unclean leader election, after which new records reuse processed offsets.

use std::sync::Arc;

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};
use handstamp_tests::{KafkaCluster, Signal};

use crate::faults::oracle::WatchPause;
use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F29",
    what: "an unclean election truncates the log, which then regrows",
    quotas: &[Quota::new(Fault::LogTruncations, 3, 15)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Records that all three brokers have.
const REPLICATED: i64 = 100;
/// Records that the worker applies and the election then removes.
const TRUNCATED: i64 = 100;
/// Records written after the election. The log grows past its former end.
const NEW: i64 = 150;

/// The state of the worker from before the election until the log has regrown.
#[derive(Clone, Copy, Debug)]
enum WorkerState {
    Running,
    /// Keeps its client and fetch position, but never sees the shortened log.
    Frozen,
    Stopped,
}

/// One worker on a single-partition topic.
struct Case {
    worker: WorkerState,
    testbed: Testbed,
    member: Option<WorkerProcess>,
}

async fn run(trial: Arc<Trial>) -> Result<()> {
    let cluster = KafkaCluster::launch().await;
    let [first, second, stale] = KafkaCluster::BROKER_IDS;
    let (first, second) = (cluster.broker(first), cluster.broker(second));
    while trial.wants(Fault::LogTruncations) {
        let states = [WorkerState::Running, WorkerState::Frozen, WorkerState::Stopped];
        let mut cases = try_join_all(states.map(|worker| Case::open(&trial, &cluster, worker))).await?;
        cluster.until_in_sync().await;
        cluster.broker(stale).stop().await;
        cluster.until_failed_over(stale).await;
        let suspended = try_join_all(cases.iter_mut().map(Case::diverge)).await?;

        tokio::join!(first.kill(), second.kill());
        cluster.broker(stale).start().await;
        join_all(cases.iter().map(|case| cluster.elect_unclean(case.testbed.topic.name(), stale))).await;
        tokio::join!(first.start(), second.start());
        cluster.until_in_sync().await;

        try_join_all(cases.into_iter().zip(suspended).map(|(case, oracle)| case.regrow(&trial, oracle)))
            .await?;
    }
    Ok(())
}

impl Case {
    async fn open(trial: &Trial, cluster: &KafkaCluster, worker: WorkerState) -> Result<Self> {
        let setup = Setup { partitions: 1, ..Setup::default() }.rate(0).session(6_000);
        let testbed = trial.testbed(setup.on_cluster(cluster).await).await?;
        let mut case = Self { worker, testbed, member: None };
        case.member = Some(case.start_worker());
        case.testbed.write_valid(REPLICATED).await;
        ensure!(case.until_committed().await?, "the replicated records were not processed");
        Ok(case)
    }

    /// Has the worker apply records that the stopped broker lacks. Suspends the oracle's offset check, because
    /// the committed offset is about to refer to a log that no longer exists.
    async fn diverge(&mut self) -> Result<WatchPause> {
        self.testbed.write_valid(TRUNCATED).await;
        ensure!(self.until_committed().await?, "the records before the election were not processed");
        if let Some(member) = self.member.take_if(|_| matches!(self.worker, WorkerState::Stopped)) {
            member.stop().await?;
        }
        if let (WorkerState::Frozen, Some(member)) = (self.worker, &self.member) {
            member.signal(Signal::Freeze);
        }
        Ok(self.testbed.pause_watch().await)
    }

    /// Confirms the truncation, writes the new records and checks that the worker applies each one once.
    async fn regrow(mut self, trial: &Trial, suspended: WatchPause) -> Result<()> {
        trial.injected(Fault::LogTruncations);
        let end = self.testbed.topic.end_offset(0).await;
        ensure!(end == REPLICATED, "the log ends at {end} after the election, not at {REPLICATED}");
        trial.observed(Fault::LogTruncations);
        self.testbed.ledger.truncate(0, end);
        self.testbed.write_valid(NEW).await;
        let member = self.member.take().unwrap_or_else(|| self.start_worker());
        member.signal(Signal::Thaw);
        // If this times out, closing the testbed waits longer and reports the stall.
        if self.until_committed().await? {
            let applied: i64 = sqlx::query_scalar("SELECT count(*) FROM effects WHERE event >= $1")
                .bind(REPLICATED + TRUNCATED)
                .fetch_one(self.testbed.database.pool())
                .await?;
            if applied != NEW {
                trial.record_violation(format!(
                    "{:?} worker: {applied} effects for {NEW} new events",
                    self.worker
                ));
            }
        }
        drop(suspended);
        trial.close(self.testbed, vec![member]).await
    }

    fn start_worker(&self) -> WorkerProcess {
        self.testbed.spawn_worker(&WorkerSpec::dynamic(format!("{:?}", self.worker)))
    }

    /// Waits for the group to commit the end of the log. Returns false on timeout.
    async fn until_committed(&self) -> Result<bool> {
        let end = self.testbed.ledger.ends()[0];
        Ok(!self.testbed.offsets().until_committed(&[(0, end)]).await?.is_empty())
    }
}
