use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F1",
    what: "hard kills at random moments",
    quotas: &[Quota::new(Fault::Kills, 150, 1_500)],
    expects: Expects { duplicates: true, takeovers: true, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// On one testbed, a killed process returns immediately as the same static member. On the other, which uses `order =
/// key`, the group must detect the failure and the survivors take over.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let (fixed, moving) = tokio::try_join!(
        trial.testbed(Setup::default()),
        trial.testbed(Setup::default().session(1_000).keyed())
    )?;
    let specs = |spec: fn(String) -> WorkerSpec, count: usize| -> Vec<WorkerSpec> {
        (0..count).map(|number| spec(number.to_string())).collect()
    };
    let (survivors, others) = tokio::try_join!(
        kill_all(&trial, &fixed, specs(WorkerSpec::fixed, 4)),
        kill_all(&trial, &moving, specs(WorkerSpec::dynamic, 3)),
    )?;
    tokio::try_join!(trial.close(fixed, survivors), trial.close(moving, others))?;
    Ok(())
}

pub const TOGETHER: Scenario = Scenario {
    id: "F27",
    what: "hard kills with Vec and Effects handlers",
    quotas: &[Quota::new(Fault::Kills, 60, 600)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run_together(trial)),
};

async fn run_together(trial: Arc<Trial>) -> Result<()> {
    let (together, recorded) = tokio::try_join!(
        trial.testbed(Setup::default().rate(500).together()),
        trial.testbed(Setup::default().rate(500).recorded())
    )?;
    let specs = || ["0", "1"].map(WorkerSpec::fixed).into();
    let (some, others) =
        tokio::try_join!(kill_all(&trial, &together, specs()), kill_all(&trial, &recorded, specs()))?;
    tokio::try_join!(trial.close(together, some), trial.close(recorded, others))?;
    Ok(())
}

/// Kills the processes of these workers until there are enough kills. Returns the survivors.
pub async fn kill_all(
    trial: &Trial,
    testbed: &Testbed,
    specs: Vec<WorkerSpec>,
) -> Result<Vec<WorkerProcess>> {
    try_join_all((0..).zip(specs).map(|(purpose, spec)| kill_one(trial, testbed, spec, purpose))).await
}

/// Repeatedly kills and restarts the process of one worker. Returns the survivor.
async fn kill_one(trial: &Trial, testbed: &Testbed, spec: WorkerSpec, purpose: u64) -> Result<WorkerProcess> {
    let mut random = trial.random(purpose);
    loop {
        let mut member = testbed.spawn_worker(&spec);
        if !trial.wants(Fault::Kills) {
            return Ok(member);
        }
        member.until_done(1).await?;
        sleep(Duration::from_millis(random.below(500))).await;
        trial.injected(Fault::Kills);
        if member.kill().await? {
            trial.observed(Fault::Kills);
        }
    }
}
