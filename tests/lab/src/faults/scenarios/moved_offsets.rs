use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::faults::extra_member::ExtraMember;
use crate::faults::ledger::index;
use crate::faults::offsets::Offsets;
use crate::faults::process::WorkerProcess;
use crate::faults::progress;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use handstamp_sim::random::Random;

pub const SCENARIO: Scenario = Scenario {
    id: "F16",
    what: "committed offsets rewound and advanced",
    quotas: &[
        Quota::new(Fault::OffsetsMovedBack, 40, 240),
        Quota::new(Fault::OffsetsMovedBackAtRest, 16, 120),
        Quota::new(Fault::OffsetsMovedAhead, 16, 120),
    ],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// How far an offset is moved back at most.
const BACK: i64 = 200;
/// How long records accumulate while no worker runs.
const REST: Duration = Duration::from_millis(500);

struct MovedOffsetsRun {
    trial: Arc<Trial>,
    testbed: Testbed,
    extra_member: ExtraMember,
    offsets: Offsets,
    specs: [WorkerSpec; 3],
}

/// Runs three static members, and a non-worker member that commits arbitrary offsets.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default()).await?;
    let extra_member = ExtraMember::join(trial.servers.kafka.brokers(), &testbed.group).await?;
    let specs = ["0", "1", "2"].map(WorkerSpec::fixed);
    let mut members: Vec<_> = specs.iter().map(|spec| testbed.spawn_worker(spec)).collect();
    let offsets = testbed.offsets();
    let mut random = trial.random(0);
    let scenario_run = MovedOffsetsRun { trial, testbed, extra_member, offsets, specs };
    loop {
        ensure!(
            scenario_run.testbed.journal.until_applied(100).await,
            "the workers stopped applying records"
        );
        if scenario_run.trial.wants(Fault::OffsetsMovedBack) {
            scenario_run.move_under_workers(&mut members, &mut random).await?;
        } else if scenario_run.trial.wants(Fault::OffsetsMovedBackAtRest)
            || scenario_run.trial.wants(Fault::OffsetsMovedAhead)
        {
            members = scenario_run.move_at_rest(members, &mut random).await?;
        } else {
            break;
        }
    }
    let MovedOffsetsRun { trial, testbed, extra_member, .. } = scenario_run;
    extra_member.leave().await;
    trial.close(testbed, members).await
}

impl MovedOffsetsRun {
    /// Rewinds every partition's offset. One worker is killed before it can correct that, so its partitions are reread
    /// from there. The others recommit their offsets.
    async fn move_under_workers(&self, members: &mut Vec<WorkerProcess>, random: &mut Random) -> Result<()> {
        let before = self.committed().await?;
        let moved: Vec<_> = (0..).zip(&before).map(|(at, next)| (at, back(*next, random))).collect();
        self.extra_member.commit(self.testbed.topic.name(), &moved).await?;
        let seen = self.committed().await?;
        let victim = random.index(members.len());
        members.remove(victim).kill().await?;
        members.insert(victim, self.testbed.spawn_worker(&self.specs[victim]));
        let mut low = Vec::new();
        for (partition, next) in moved {
            self.trial.injected(Fault::OffsetsMovedBack);
            if seen[index(partition)] == next && next < before[index(partition)] {
                low.push((partition, before[index(partition)]));
            }
        }
        for _ in self.offsets.until_committed(&low).await? {
            self.trial.observed(Fault::OffsetsMovedBack);
        }
        Ok(())
    }

    /// Kills all workers, moves each partition's offset before or after the database's progress, and restarts them.
    /// Each partition must resume at the lower of the two.
    async fn move_at_rest(
        &self,
        members: Vec<WorkerProcess>,
        random: &mut Random,
    ) -> Result<Vec<WorkerProcess>> {
        try_join_all(members.into_iter().map(WorkerProcess::kill)).await?;
        let mut connection = self.testbed.connect().await?;
        let stored = progress::settled(&mut connection).await?;
        sleep(REST).await;
        let ends = self.testbed.ledger.ends();
        let away = self.testbed.pause_watch().await;
        let moved: Vec<_> = (0..)
            .zip(&stored)
            .map(|(at, next)| {
                let unread = u64::try_from(ends[index(at)] - next).unwrap_or(0);
                let ahead = unread > 0 && random.chance(500);
                (at, if ahead { next + below(unread, random) + 1 } else { back(*next, random) })
            })
            .collect();
        self.extra_member.commit(self.testbed.topic.name(), &moved).await?;
        let seen = self.committed().await?;
        self.testbed.journal.clear_starts();
        let members = self.specs.iter().map(|spec| self.testbed.spawn_worker(spec)).collect();
        for (partition, next) in moved {
            let stored = stored[index(partition)];
            let fault = if next > stored { Fault::OffsetsMovedAhead } else { Fault::OffsetsMovedBackAtRest };
            self.trial.injected(fault);
            let from = self.testbed.journal.until_opened(partition).await?;
            if from != next.min(stored) {
                let what = format!("{partition}: Kafka said {next}, the database {stored}, read from {from}");
                self.trial.record_violation(what);
            }
            if seen[index(partition)] == next && next != stored {
                self.trial.observed(fault);
            }
        }
        if !self.offsets.until_not_ahead(&mut connection).await? {
            self.trial.record_violation("Kafka's offsets stayed ahead of the database");
        }
        drop(away);
        Ok(members)
    }

    async fn committed(&self) -> Result<Vec<i64>> {
        let committed = self.offsets.committed().await?;
        Ok(committed.into_iter().map(|next| next.unwrap_or(0)).collect())
    }
}

fn back(next: i64, random: &mut Random) -> i64 {
    let most = next.min(BACK);
    next - most + below(u64::try_from(most).unwrap_or(0), random)
}

/// Returns a random number in `0..count`.
fn below(count: u64, random: &mut Random) -> i64 {
    i64::try_from(random.below(count.max(1))).expect("offsets fit")
}
