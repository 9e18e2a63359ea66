use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use handstamp_inbox::consumers;
use handstamp_tests::Signal;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use tokio::time::{sleep, timeout};

use crate::faults::ledger::index;
use crate::faults::offsets::Offsets;
use crate::faults::process::{WAIT_TIMEOUT, WorkerProcess};
use crate::faults::progress;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use handstamp_sim::random::Random;

pub const SCENARIO: Scenario = Scenario {
    id: "F17",
    what: "group offsets and records deleted",
    quotas: &[
        Quota::new(Fault::GroupsForgotten, 2, 10),
        Quota::new(Fault::LogsCutBehind, 8, 40),
        Quota::new(Fault::LogsCutAhead, 8, 40),
        Quota::new(Fault::LogsCutUnderReader, 4, 30),
    ],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// How long records accumulate while no worker runs.
const REST: Duration = Duration::from_millis(500);
/// The time for a frozen worker's last request to be answered.
const ANSWERED: Duration = Duration::from_millis(200);
/// How many logs are trimmed at once while a worker reads them.
const CUTS: usize = 2;

struct DeletedOffsetsRun {
    trial: Arc<Trial>,
    testbed: Testbed,
    offsets: Offsets,
    specs: [WorkerSpec; 3],
}

/// A trimmed log and its new start offset.
struct Cut {
    partition: i32,
    start: i64,
}

async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default()).await?;
    let specs = ["0", "1", "2"].map(WorkerSpec::dynamic);
    let mut members: Vec<_> = specs.iter().map(|spec| testbed.spawn_worker(spec)).collect();
    let offsets = testbed.offsets();
    let mut random = trial.random(0);
    let scenario_run = DeletedOffsetsRun { trial, testbed, offsets, specs };
    loop {
        ensure!(
            scenario_run.testbed.journal.until_applied(100).await,
            "the workers stopped applying records"
        );
        let at_rest = [Fault::GroupsForgotten, Fault::LogsCutBehind, Fault::LogsCutAhead];
        if at_rest.into_iter().any(|fault| scenario_run.trial.wants(fault)) {
            members = scenario_run.cut_at_rest(members, &mut random).await?;
        } else if scenario_run.trial.wants(Fault::LogsCutUnderReader) {
            scenario_run.cut_under_reader(&members, &mut random).await?;
        } else {
            break;
        }
    }
    let DeletedOffsetsRun { trial, testbed, .. } = scenario_run;
    trial.close(testbed, members).await
}

impl DeletedOffsetsRun {
    /// Stops all workers, deletes their group and its offsets, and trims logs to before or after the database's
    /// progress. The former resume at that progress; the latter halt until an operator resets them.
    async fn cut_at_rest(
        &self,
        mut members: Vec<WorkerProcess>,
        random: &mut Random,
    ) -> Result<Vec<WorkerProcess>> {
        members.remove(random.index(members.len())).kill().await?;
        try_join_all(members.into_iter().map(WorkerProcess::stop)).await?;
        let mut connection = self.testbed.connect().await?;
        let stored = progress::settled(&mut connection).await?;
        forget(self.trial.servers.kafka.brokers(), &self.testbed.group).await?;
        let forgotten = self.offsets.committed().await?.iter().all(Option::is_none);
        self.trial.injected(Fault::GroupsForgotten);
        sleep(REST).await;
        let ends = self.testbed.ledger.ends();
        let (mut behind, mut ahead) = (Vec::new(), Vec::new());
        for (partition, next) in (0..).zip(&stored) {
            let (low, end) = (self.offsets.log_start(partition).await?, ends[index(partition)]);
            if partition % 2 == 0 && low < *next {
                behind.push(self.cut(partition, within(low, *next, random)).await?);
            } else if partition % 2 == 1 && *next < end {
                self.testbed.journal.mean_refusal(partition, true);
                ahead.push(self.cut(partition, within(*next, end, random)).await?);
            }
        }
        self.testbed.journal.clear_starts();
        let members = self.specs.iter().map(|spec| self.testbed.spawn_worker(spec)).collect();
        let mut resumed = true;
        for (partition, next) in (0..).zip(&stored) {
            if ahead.iter().all(|cut| cut.partition != partition) {
                resumed &= self.testbed.journal.until_opened(partition).await? == *next;
            }
        }
        if forgotten && resumed {
            self.trial.observed(Fault::GroupsForgotten);
        } else {
            self.trial.record_violation("a partition did not resume at its stored progress");
        }
        for cut in behind {
            self.trial.injected(Fault::LogsCutBehind);
            if self.is_cut(&cut).await? {
                self.trial.observed(Fault::LogsCutBehind);
            }
        }
        self.repair(Fault::LogsCutAhead, &ahead).await?;
        Ok(members)
    }

    /// Freezes a worker for less than its session, and trims its logs meanwhile.
    async fn cut_under_reader(&self, members: &[WorkerProcess], random: &mut Random) -> Result<()> {
        let reader = &members[random.index(members.len())];
        let held = self.testbed.journal.held_by(reader.number());
        reader.signal(Signal::Freeze);
        sleep(ANSWERED).await;
        let answered = self.testbed.ledger.ends();
        sleep(REST).await;
        let ends = self.testbed.ledger.ends();
        let unread = held.into_iter().filter(|at| answered[index(*at)] < ends[index(*at)]);
        let mut cuts = Vec::new();
        for partition in unread.take(CUTS) {
            self.testbed.journal.mean_refusal(partition, true);
            let start = within(answered[index(partition)], ends[index(partition)], random);
            cuts.push(self.cut(partition, start).await?);
        }
        reader.signal(Signal::Thaw);
        self.repair(Fault::LogsCutUnderReader, &cuts).await
    }

    async fn cut(&self, partition: i32, start: i64) -> Result<Cut> {
        self.testbed.topic.delete_records_before(partition, start).await;
        Ok(Cut { partition, start })
    }

    async fn is_cut(&self, cut: &Cut) -> Result<bool> {
        Ok(self.offsets.log_start(cut.partition).await? == cut.start)
    }

    /// Waits until these partitions halt while the others continue, then follows the advice in the halt message.
    async fn repair(&self, fault: Fault, cuts: &[Cut]) -> Result<()> {
        let journal = &self.testbed.journal;
        let mut refusals = Vec::new();
        for cut in cuts {
            self.trial.injected(fault);
            refusals.push(journal.until_refused(cut.partition).await?);
        }
        ensure!(journal.until_applied(20).await, "a halted partition blocked the others");
        let mut connection = self.testbed.connect().await?;
        let stored = progress::settled(&mut connection).await?;
        for (cut, refusal) in cuts.iter().zip(&refusals) {
            let (partition, next) = (cut.partition, stored[index(cut.partition)]);
            let log = format!("the log is {}..", cut.start);
            let command = format!("--partition {partition} --to {}`", cut.start);
            let clear = asked(refusal).is_some_and(|asked| asked <= next)
                && refusal.contains(&log)
                && refusal.contains(&command);
            if !clear {
                self.trial
                    .record_violation(format!("{partition} is at {next}, and was halted with: {refusal}"));
            }
            self.testbed.ledger.deleted(partition, next..cut.start);
            journal.mean_refusal(partition, true);
            self.resume_at(cut).await?;
            if clear && self.is_cut(cut).await? {
                self.trial.observed(fault);
            }
        }
        for cut in cuts {
            let from = journal.until_opened(cut.partition).await?;
            if from != cut.start {
                self.trial
                    .record_violation(format!("{} resumed at {from}, not at {}", cut.partition, cut.start));
            }
            journal.mean_refusal(cut.partition, false);
        }
        Ok(())
    }

    /// Resets the progress, like `handstamp progress reset`.
    async fn resume_at(&self, cut: &Cut) -> Result<()> {
        let pool = self.testbed.database.pool();
        let rows = consumers::progress::list(pool).await?;
        let row = rows.iter().find(|row| row.progress.partition.partition == cut.partition);
        let row = row.context("the partition has a row")?;
        consumers::progress::reset(pool, &row.consumer, &row.progress.partition, cut.start).await?;
        Ok(())
    }
}

/// Deletes a group as soon as it has no members.
async fn forget(brokers: &str, group: &str) -> Result<()> {
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", brokers).create()?;
    let options = AdminOptions::new();
    let deleted = async {
        while !admin.delete_groups(&[group], &options).await?.iter().all(Result::is_ok) {
            sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    timeout(WAIT_TIMEOUT, deleted).await.context("the group still has members")?
}

/// Parses the requested offset from a halt message. It is the lower of Kafka's offset and the database's.
fn asked(refusal: &str) -> Option<i64> {
    refusal.split_once("requested offset ")?.1.split_once(',')?.0.parse().ok()
}

/// Returns a random offset above `low`, up to `high`.
fn within(low: i64, high: i64, random: &mut Random) -> i64 {
    let most = u64::try_from(high - low).unwrap_or(0).max(1);
    low + i64::try_from(random.between(1, most)).expect("offsets fit")
}
