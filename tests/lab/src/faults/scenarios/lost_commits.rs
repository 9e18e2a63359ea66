use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use handstamp_tests::{Cut, Proxy};
use tokio::time::sleep;

use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F9",
    what: "connections cut before and after COMMIT",
    quotas: &[Quota::new(Fault::CommitsDoneUnheard, 100, 750), Quota::new(Fault::CommitsUndone, 100, 750)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default()).await?;
    let (mut links, mut members) = (Vec::new(), Vec::new());
    for name in ["0", "1", "2"] {
        let link = Proxy::to(&testbed.database.options()).await;
        let spec = WorkerSpec::fixed(name).through_database(link.url(testbed.database.options()));
        let mut member = testbed.spawn_worker(&spec);
        // A worker that cannot register does not start.
        member.until_done(1).await?;
        members.push(member);
        links.push(link);
    }
    try_join_all((0..).zip(&links).map(|(purpose, link)| cut(&trial, &testbed, link, purpose))).await?;
    trial.close(testbed, members).await
}

async fn cut(trial: &Trial, testbed: &Testbed, link: &Proxy, purpose: u64) -> Result<()> {
    let mut random = trial.random(purpose);
    loop {
        let cuts =
            [(Fault::CommitsDoneUnheard, Cut::AFTER_COMMIT), (Fault::CommitsUndone, Cut::BEFORE_COMMIT)];
        let wanted: Vec<_> = cuts.into_iter().filter(|(fault, _)| trial.wants(*fault)).collect();
        if wanted.is_empty() {
            return Ok(());
        }
        ensure!(testbed.journal.until_applied(1).await, "the workers stopped applying records");
        let (fault, cut) = random.pick(&wanted);
        if link.cut_within(cut, Duration::from_secs(5)).await {
            trial.injected(fault);
        }
        sleep(Duration::from_millis(random.below(60))).await;
        // The outcome of the retry shows whether the COMMIT had succeeded. Cutting the retry too would hide it.
        ensure!(
            testbed.journal.until_commits_known().await,
            "a COMMIT with an unknown outcome was not retried"
        );
        let counts = testbed.journal.counts();
        trial.observed_in_all(Fault::CommitsDoneUnheard, counts.unheard_done);
        trial.observed_in_all(Fault::CommitsUndone, counts.unheard_undone);
    }
}
