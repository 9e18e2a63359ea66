//! Failover to an asynchronous PostgreSQL replica that lacks committed transactions.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::{PrivatePostgres, Proxy, eventually};
use tokio::time::sleep;

use crate::faults::process::{WAIT_TIMEOUT, until_reading};
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, Testbed, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F30",
    what: "promotion of a lagging asynchronous replica",
    quotas: &[Quota::new(Fault::ReplicaPromotions, 2, 10)],
    expects: Expects { duplicates: true, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// How long the workers are connected to the read-only replica before its promotion.
const READ_ONLY_PERIOD: Duration = Duration::from_secs(3);

/// Runs two workers on a busy topic, and one on an idle topic where no new record prompts the recovery.
/// Each promoted replica is the primary of the next round.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let mut primary = PrivatePostgres::primary().await;
    let endpoint = Proxy::to(&primary.url().parse()?).await;
    let postgres = Some(endpoint.url(primary.url().parse()?));
    let setup = Setup { partitions: 4, postgres, ..Setup::default() }.session(6_000);
    let busy = trial.testbed(setup.clone().rate(20)).await?;
    let idle = trial.testbed(Setup { partitions: 1, ..setup }.rate(0)).await?;
    let mut busy_members: Vec<_> =
        ["0", "1"].map(|name| busy.spawn_worker(&WorkerSpec::dynamic(name))).into();
    let mut idle_members = vec![idle.spawn_worker(&WorkerSpec::dynamic("0"))];
    tokio::try_join!(until_reading(&mut busy_members), until_reading(&mut idle_members))?;
    while trial.wants(Fault::ReplicaPromotions) {
        let replication = Proxy::to(&primary.url().parse()?).await;
        let replica = PrivatePostgres::replica_of(replication.port()).await;
        process_more(&busy, &idle).await?;
        replication.silence();
        process_more(&busy, &idle).await?;
        let before = [(&busy, count_effects(&busy).await?), (&idle, count_effects(&idle).await?)];

        // Kafka's offsets are ahead of the new primary until the workers have rewound.
        let _suspended = (busy.pause_watch().await, idle.pause_watch().await);
        trial.injected(Fault::ReplicaPromotions);
        primary.stop().await;
        busy.journal.record_fault_on_all();
        drop(replication);
        endpoint.redirect(&replica.url().parse()?);
        primary = replica;
        for (testbed, effects) in before {
            ensure!(count_effects(testbed).await? < effects, "the replica did not lag");
        }
        sleep(READ_ONLY_PERIOD).await;
        let promoted: bool =
            sqlx::query_scalar("SELECT pg_promote()").fetch_one(&mut busy.connect().await?).await?;
        ensure!(promoted, "the replica was not promoted");
        trial.observed(Fault::ReplicaPromotions);
        for (testbed, effects) in before {
            until_recovered(testbed, effects).await?;
        }
    }
    tokio::try_join!(trial.close(busy, busy_members), trial.close(idle, idle_members))?;
    Ok(())
}

/// Has both groups process more records and commit their offsets to Kafka.
async fn process_more(busy: &Testbed, idle: &Testbed) -> Result<()> {
    idle.write_valid(100).await;
    ensure!(busy.journal.until_applied(20).await, "the workers stopped applying records");
    for testbed in [busy, idle] {
        let ends: Vec<_> = (0..).zip(testbed.ledger.ends()).collect();
        let committed = testbed.offsets().until_committed(&ends).await?;
        ensure!(committed.len() == ends.len(), "{}", testbed.describe_lag());
    }
    Ok(())
}

/// Waits until the new primary has as many effects as the old one had, and covers Kafka's offsets.
async fn until_recovered(testbed: &Testbed, effects: i64) -> Result<()> {
    eventually(2 * WAIT_TIMEOUT, async || {
        sleep(Duration::from_millis(200)).await;
        let found = count_effects(testbed).await?;
        ensure!(found >= effects, "only {found} of {effects} effects exist after the promotion");
        Ok(())
    })
    .await;
    let covered = testbed.offsets().until_not_ahead(&mut testbed.connect().await?).await?;
    ensure!(covered, "Kafka's offsets stayed ahead of the database");
    Ok(())
}

async fn count_effects(testbed: &Testbed) -> Result<i64> {
    Ok(sqlx::query_scalar("SELECT count(*) FROM effects").fetch_one(&mut testbed.connect().await?).await?)
}
