use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use handstamp_core::failpoint::Point;
use handstamp_tests::Signal;
use tokio::time::sleep;

use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::Trigger;
use handstamp_sim::random::Random;

pub const SCENARIO: Scenario = Scenario {
    id: "F3",
    what: "freezes longer than the session",
    quotas: &[Quota::new(Fault::Zombies, 20, 200)],
    expects: Expects { duplicates: true, takeovers: true, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const SESSION: u32 = 1_000;
/// The failpoints inside a transaction.
const MIDST: &[Point] = &[
    Point::AfterClaim,
    Point::InHandler,
    Point::BeforeGuard,
    Point::BeforeCommit,
    Point::CommitSent,
    Point::BeforeOffsetCommit,
];

/// Runs four members and periodically freezes two, at a random moment or inside a transaction. They resume once others
/// own their partitions.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().session(SESSION)).await?;
    let steady: Vec<_> = ["a", "b"].map(|name| testbed.spawn_worker(&WorkerSpec::dynamic(name))).into();
    let specs = ["c", "d"].map(WorkerSpec::dynamic);
    let frozen =
        (0..).zip(specs).map(|(purpose, spec)| freeze(&trial, &testbed, spec, trial.random(purpose)));
    let frozen = try_join_all(frozen).await?;
    trial.close(testbed, steady.into_iter().chain(frozen).collect()).await
}

async fn freeze(
    trial: &Trial,
    testbed: &Testbed,
    spec: WorkerSpec,
    mut random: Random,
) -> Result<WorkerProcess> {
    let mut member = None;
    while trial.wants(Fault::Zombies) {
        let midst = random.chance(500);
        let mut zombie = match member.take() {
            Some(member) if !midst => member,
            other => {
                if let Some(member) = other {
                    WorkerProcess::stop(member).await?;
                }
                let nth = u32::try_from(random.between(1, 30))?;
                let trigger = Trigger::freeze(random.pick(MIDST), nth);
                testbed.spawn_worker(&if midst { spec.with(trigger) } else { spec.clone() })
            }
        };
        if midst {
            zombie.until_frozen().await?;
        } else {
            zombie.until_done(5).await?;
            sleep(Duration::from_millis(random.below(200))).await;
            zombie.signal(Signal::Freeze);
        }
        trial.injected(Fault::Zombies);
        let held = zombie.record_fault();
        let lost = testbed.journal.until_read_elsewhere(zombie.number(), &held).await;
        let before = zombie.totals();
        zombie.signal(Signal::Thaw);
        // The member detects its eviction and rejoins.
        zombie.until("reading again", |totals| totals.started > before.started).await?;
        if lost && !held.is_empty() && zombie.totals().ended > before.ended {
            trial.observed(Fault::Zombies);
        }
        zombie.until_done(1).await?;
        member = Some(zombie);
    }
    Ok(member.unwrap_or_else(|| testbed.spawn_worker(&spec)))
}
