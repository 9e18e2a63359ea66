use std::collections::VecDeque;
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
    id: "F5",
    what: "continual membership changes",
    quotas: &[Quota::new(Fault::MembershipChanges, 40, 500)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: true },
    run: |trial| Box::pin(run(trial)),
};

/// How many members a group has at most.
const MAX_MEMBERS: usize = 4;

/// Long enough that a member briefly starved of CPU is not evicted. Static members do not leave the group, so it waits
/// for their sessions to expire.
const SESSION: u32 = 6_000;

/// Runs one group per assignment strategy.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let setup = || Setup::default().rate(100);
    let strategy = |name: &str| setup().property("partition.assignment.strategy", name);
    let ways = [
        (strategy("range").session(SESSION), WorkerSpec::dynamic as fn(String) -> WorkerSpec),
        (strategy("cooperative-sticky").session(SESSION), WorkerSpec::dynamic),
        (strategy("range"), WorkerSpec::fixed),
        (setup().without_session().property("group.protocol", "consumer"), WorkerSpec::dynamic),
    ];
    let groups = (0..).zip(ways).map(|(purpose, (setup, spec))| storm(&trial, setup, spec, purpose));
    try_join_all(groups).await?;
    Ok(())
}

async fn storm(trial: &Trial, setup: Setup, spec: fn(String) -> WorkerSpec, purpose: u64) -> Result<()> {
    let testbed = trial.testbed(setup).await?;
    let mut random = trial.random(purpose);
    let mut members = VecDeque::new();
    for number in 0.. {
        if members.len() >= 2 && !trial.wants(Fault::MembershipChanges) {
            break;
        }
        trial.injected(Fault::MembershipChanges);
        let seen = if members.len() < 2 || (members.len() < MAX_MEMBERS && random.chance(500)) {
            members.push_back(join(&testbed, spec(format!("member-{number}"))).await?);
            true
        } else {
            match members.pop_front() {
                Some(oldest) => leave(&testbed, oldest).await?,
                None => false,
            }
        };
        if seen {
            trial.observed(Fault::MembershipChanges);
        }
        sleep(Duration::from_millis(random.below(300))).await;
    }
    trial.close(testbed, members.into()).await
}

/// Starts a member, and waits until it has processed records from a partition.
async fn join(testbed: &Testbed, spec: WorkerSpec) -> Result<WorkerProcess> {
    let mut member = testbed.spawn_worker(&spec);
    member.until_done(1).await?;
    Ok(member)
}

/// Stops a member, and waits until others read its partitions.
async fn leave(testbed: &Testbed, member: WorkerProcess) -> Result<bool> {
    let (number, held) = (member.number(), testbed.journal.held_by(member.number()));
    member.stop().await?;
    Ok(!held.is_empty() && testbed.journal.until_read_elsewhere(number, &held).await)
}
