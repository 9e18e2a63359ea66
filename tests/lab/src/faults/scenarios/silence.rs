use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use handstamp_tests::{AfterSilence, Proxy};

use crate::faults::process::WorkerProcess;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F10",
    what: "database connections that go silent",
    quotas: &[Quota::new(Fault::SilentLinks, 3, 30)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// The time for data in flight to arrive after a silence starts.
const SETTLED: Duration = Duration::from_millis(500);

async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default()).await?;
    let mut pairs = Vec::new();
    for name in ["0", "1", "2"] {
        let link = Proxy::to(&testbed.database.options()).await;
        let spec = WorkerSpec::fixed(name).through_database(link.url(testbed.database.options()));
        pairs.push((testbed.spawn_worker(&spec), link));
    }
    let silenced = (0..).zip(pairs).map(|(purpose, (member, link))| silence(&trial, member, link, purpose));
    let (members, links): (Vec<_>, Vec<_>) = try_join_all(silenced).await?.into_iter().unzip();
    let closed = trial.close(testbed, members).await;
    drop(links);
    closed
}

async fn silence(
    trial: &Trial,
    mut member: WorkerProcess,
    link: Proxy,
    purpose: u64,
) -> Result<(WorkerProcess, Proxy)> {
    let mut random = trial.random(purpose);
    let longest = if trial.asked(Fault::SilentLinks) < 10 { 8_000 } else { 30_000 };
    while trial.wants(Fault::SilentLinks) {
        member.until_done(5).await?;
        trial.injected(Fault::SilentLinks);
        let duration = Duration::from_millis(random.between(5_000, longest));
        let old = random.pick(&[AfterSilence::Resumed, AfterSilence::HalfOpen]);
        let watching = async {
            tokio::time::sleep(SETTLED).await;
            let before = member.totals().done;
            tokio::time::sleep(duration.saturating_sub(SETTLED * 2)).await;
            member.totals().done == before
        };
        let ((), silent) = tokio::join!(link.silence_for(duration, old), watching);
        // The worker reconnects without help.
        member.until_done(5).await?;
        if silent {
            trial.observed(Fault::SilentLinks);
        }
    }
    Ok((member, link))
}
