use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use handstamp_tests::request_replays;
use sqlx::{PgConnection, PgPool};
use tokio::time::{Instant, sleep};

use super::services::until_none;
use crate::faults::extra_member::ExtraMember;
use crate::faults::ledger::index;
use crate::faults::offsets::Offsets;
use crate::faults::process::{WAIT_TIMEOUT, WorkerProcess};
use crate::faults::progress;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use handstamp_sim::random::Random;

pub const SCENARIO: Scenario = Scenario {
    id: "F23",
    what: "pruning, dead-letter copies and replays under kills and rewinds",
    quotas: &[
        Quota::new(Fault::Kills, 15, 120),
        Quota::new(Fault::WindowsPassed, 12, 100),
        Quota::new(Fault::OffsetsMovedBackAtRest, 32, 240),
        Quota::new(Fault::Replays, 100, 1_000),
    ],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Records per thousand that are parked and succeed on replay.
const REPLAYABLE: u64 = 20;
/// A day longer than the window.
const PASSED: &str = "9 * 86400";
/// The longest rewind. It reaches records whose keys were pruned several windows ago.
const BACK: u64 = 400;

struct MaintenanceRun {
    trial: Arc<Trial>,
    testbed: Testbed,
    extra_member: ExtraMember,
    offsets: Offsets,
    random: Random,
}

async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().copying(0).with_retention(REPLAYABLE)).await?;
    if let Some(copies) = &testbed.copies {
        copies.topic().make(1).await;
    }
    let extra_member = ExtraMember::join(trial.servers.kafka.brokers(), &testbed.group).await?;
    let (offsets, random) = (testbed.offsets(), trial.random(0));
    let mut scenario_run = MaintenanceRun { trial, testbed, extra_member, offsets, random };
    let specs = ["0", "1", "2"].map(WorkerSpec::fixed);
    let mut members: Vec<_> = specs.iter().map(|spec| scenario_run.testbed.spawn_worker(spec)).collect();
    let mut connection = scenario_run.testbed.connect().await?;
    while SCENARIO.quotas.iter().any(|ask| scenario_run.trial.wants(ask.fault)) {
        ensure!(
            scenario_run.testbed.journal.until_applied(100).await,
            "the workers stopped applying records"
        );
        request_replays(scenario_run.testbed.database.pool(), None).await?;
        scenario_run.age_keys(&mut connection).await?;
        scenario_run.kill_one(&mut connection, &mut members, &specs).await?;
        scenario_run.until_pruned(&mut connection).await?;
        if scenario_run.random.chance(300) {
            try_join_all(members.drain(..).map(WorkerProcess::kill)).await?;
            scenario_run.move_back(&mut connection).await?;
            expire_sweep_leases(&mut connection).await?;
            members = specs.iter().map(|spec| scenario_run.testbed.spawn_worker(spec)).collect();
        }
        scenario_run.trial.observed_in_all(Fault::Replays, replayed(&mut connection).await?);
    }
    let MaintenanceRun { trial, testbed, extra_member, .. } = scenario_run;
    extra_member.leave().await;
    trial.close(testbed, members).await
}

impl MaintenanceRun {
    /// Ages all stored timestamps beyond the window, including the sweep lease.
    async fn age_keys(&self, connection: &mut PgConnection) -> Result<()> {
        self.trial.injected(Fault::WindowsPassed);
        let statements = [
            format!("UPDATE handstamp.inbox SET at = at - {PASSED}"),
            format!(
                "UPDATE handstamp.caught_up SET caught_up_at = caught_up_at - {PASSED}, mark_at = mark_at - {PASSED}"
            ),
            format!(
                "UPDATE handstamp.sweeps SET oldest = oldest - {PASSED}, held_until = held_until - {PASSED},
                        forgotten_before = forgotten_before - {PASSED}, swept_at = swept_at - {PASSED}"
            ),
        ];
        // Workers claim keys and take sweep leases concurrently, so one side may be aborted.
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while let Err(error) = in_one(connection, &statements).await {
            ensure!(Instant::now() < deadline, "failed to age the keys: {error}");
        }
        Ok(())
    }

    /// Kills a process, and starts another one in its place.
    async fn kill_one(
        &mut self,
        connection: &mut PgConnection,
        members: &mut Vec<WorkerProcess>,
        specs: &[WorkerSpec],
    ) -> Result<()> {
        sleep(Duration::from_millis(self.random.below(300))).await;
        self.trial.injected(Fault::Kills);
        let victim = self.random.index(members.len());
        if members.remove(victim).kill().await? {
            self.trial.observed(Fault::Kills);
        }
        expire_sweep_leases(connection).await?;
        members.insert(victim, self.testbed.spawn_worker(&specs[victim]));
        Ok(())
    }

    /// Waits until all keys older than the window are pruned.
    async fn until_pruned(&self, connection: &mut PgConnection) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let old: i64 = sqlx::query_scalar(
                "SELECT count(*) FROM handstamp.inbox
                 WHERE at < extract(epoch FROM now()) - 1577836800 - 8 * 86400",
            )
            .fetch_one(&mut *connection)
            .await?;
            if old == 0 {
                self.trial.observed(Fault::WindowsPassed);
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{old} keys outlived the retention window");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Rewinds every partition while no worker runs. The keys of the reread records have been pruned.
    async fn move_back(&mut self, connection: &mut PgConnection) -> Result<()> {
        let stored = progress::settled(connection).await?;
        let away = self.testbed.pause_watch().await;
        let mut back = |next: i64| {
            let most = u64::try_from(next).unwrap_or(0).min(BACK);
            next - i64::try_from(self.random.below(most.max(1))).expect("offsets fit")
        };
        let moved: Vec<_> = (0..).zip(&stored).map(|(at, next)| (at, back(*next))).collect();
        self.extra_member.commit(self.testbed.topic.name(), &moved).await?;
        let seen = self.offsets.committed().await?;
        for (partition, next) in moved {
            self.trial.injected(Fault::OffsetsMovedBackAtRest);
            if seen[index(partition)] == Some(next) && next < stored[index(partition)] {
                self.trial.observed(Fault::OffsetsMovedBackAtRest);
            }
        }
        drop(away);
        Ok(())
    }
}

async fn in_one(connection: &mut PgConnection, statements: &[String]) -> sqlx::Result<()> {
    let mut transaction = sqlx::Connection::begin(connection).await?;
    for statement in statements {
        sqlx::query(sqlx::AssertSqlSafe(statement.clone())).execute(&mut *transaction).await?;
    }
    transaction.commit().await
}

/// Expires the sweep leases, as if two minutes had passed.
async fn expire_sweep_leases(connection: &mut PgConnection) -> Result<()> {
    sqlx::query("UPDATE handstamp.sweeps SET held_until = 0").execute(connection).await?;
    Ok(())
}

async fn replayed(connection: &mut PgConnection) -> Result<u64> {
    let count: i64 =
        sqlx::query_scalar("SELECT count(*) FROM handstamp.dead_letters WHERE outcome = 'replayed'")
            .fetch_one(connection)
            .await?;
    Ok(u64::try_from(count)?)
}

/// Replays until no dead letter is open. On timeout, reports what remains. A blocked message may have to fail once
/// first.
pub async fn replay_all(pool: &PgPool) -> Result<Result<(), String>> {
    const OPEN: &str = "SELECT count(*) FROM handstamp.dead_letters WHERE closed_at IS NULL";
    let requests = async {
        loop {
            request_replays(pool, None).await?;
            sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        left = until_none(pool, OPEN, "dead letters that could be replayed are open") => left,
        failed = requests => failed,
    }
}
