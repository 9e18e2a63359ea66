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
    id: "F6",
    what: "graceful restarts under load",
    quotas: &[Quota::new(Fault::CleanStops, 100, 300)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: true },
    run: |trial| Box::pin(run(trial)),
};

/// A worker's drain timeout.
const DEADLINE: Duration = Duration::from_secs(10);

/// No member dies here, and one that is briefly starved of CPU must not be evicted.
const SESSION: u32 = 6_000;

/// Static members, whose partitions wait for them, and others, whose partitions change hands.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let setup = || Setup::default().session(SESSION);
    let (fixed, moving) = tokio::try_join!(trial.testbed(setup()), trial.testbed(setup()))?;
    let (survivors, others) = tokio::try_join!(
        restart_all(&trial, &fixed, ["0", "1", "2"].map(WorkerSpec::fixed)),
        restart_all(&trial, &moving, ["0", "1", "2"].map(WorkerSpec::dynamic)),
    )?;
    tokio::try_join!(trial.close(fixed, survivors), trial.close(moving, others))?;
    Ok(())
}

async fn restart_all<const N: usize>(
    trial: &Trial,
    testbed: &Testbed,
    specs: [WorkerSpec; N],
) -> Result<Vec<WorkerProcess>> {
    try_join_all((0..).zip(specs).map(|(purpose, spec)| restart(trial, testbed, spec, purpose))).await
}

async fn restart(trial: &Trial, testbed: &Testbed, spec: WorkerSpec, purpose: u64) -> Result<WorkerProcess> {
    let mut random = trial.random(purpose);
    loop {
        let mut member = testbed.spawn_worker(&spec);
        if !trial.wants(Fault::CleanStops) {
            return Ok(member);
        }
        member.until_done(5).await?;
        sleep(Duration::from_millis(random.below(300))).await;
        trial.injected(Fault::CleanStops);
        let reading = member.is_reading();
        let took = member.stop().await?;
        if took > DEADLINE {
            trial.record_violation(format!("a stop took {took:?}"));
        }
        if reading {
            trial.observed(Fault::CleanStops);
        }
    }
}
