use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use handstamp_core::failpoint::Point;

use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;
use crate::faults::worker::Trigger;

pub const SCENARIO: Scenario = Scenario {
    id: "F4",
    what: "evictions by max.poll.interval.ms",
    quotas: &[Quota::new(Fault::Evictions, 10, 100)],
    expects: Expects { duplicates: false, takeovers: true, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const MAX_POLL: Duration = Duration::from_secs(2);
const STALL: Duration = Duration::from_millis(4_500);

/// Stalls members' poll threads while their handlers and heartbeats continue.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let setup =
        Setup::default().session(1_500).property("max.poll.interval.ms", MAX_POLL.as_millis().to_string());
    let testbed = trial.testbed(setup).await?;
    let steady = testbed.spawn_worker(&WorkerSpec::dynamic("steady"));
    let specs = ["a", "b", "c"].map(WorkerSpec::dynamic);
    let evicted =
        try_join_all((0..).zip(specs).map(|(purpose, spec)| stall(&trial, &testbed, spec, purpose)));
    let members = evicted.await?.into_iter().chain([steady]).collect();
    trial.close(testbed, members).await
}

async fn stall(trial: &Trial, testbed: &Testbed, spec: WorkerSpec, purpose: u64) -> Result<WorkerProcess> {
    let mut random = trial.random(purpose);
    while trial.wants(Fault::Evictions) {
        let nth = u32::try_from(random.between(2, 20))?;
        let mut member = testbed.spawn_worker(&spec.with(Trigger::stall(Point::AfterPoll, nth, STALL)));
        member.until("stalled", |totals| totals.reached.is_some()).await?;
        trial.injected(Fault::Evictions);
        let held = member.record_fault();
        let before = member.totals();
        let lost = testbed.journal.until_read_elsewhere(member.number(), &held).await;
        member.until("reading again", |totals| totals.started > before.started).await?;
        if lost && !held.is_empty() && member.totals().ended > before.ended {
            trial.observed(Fault::Evictions);
        }
        member.until_done(1).await?;
        member.stop().await?;
    }
    Ok(testbed.spawn_worker(&spec))
}
