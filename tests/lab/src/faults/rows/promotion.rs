//! Failover to an asynchronous PostgreSQL replica that lacks committed transactions.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::{PrivatePostgres, Proxy, eventually};
use tokio::time::sleep;

use crate::faults::member::{PATIENCE, until_reading};
use crate::faults::row::{Ask, Expects, Fault, Row};
use crate::faults::stage::{Post, Setup, Stage};
use crate::faults::trial::Trial;

pub const ROW: Row = Row {
    id: "F30",
    what: "promotion of a lagging asynchronous replica",
    asks: &[Ask::new(Fault::ReplicaPromotions, 2, 10)],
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
    let busy = trial.stage(setup.clone().rate(20)).await?;
    let idle = trial.stage(Setup { partitions: 1, ..setup }.rate(0)).await?;
    let mut busy_members: Vec<_> = ["0", "1"].map(|name| busy.enlist(&Post::dynamic(name))).into();
    let mut idle_members = vec![idle.enlist(&Post::dynamic("0"))];
    tokio::try_join!(until_reading(&mut busy_members), until_reading(&mut idle_members))?;
    while trial.wants(Fault::ReplicaPromotions) {
        let replication = Proxy::to(&primary.url().parse()?).await;
        let replica = PrivatePostgres::replica_of(replication.port()).await;
        process_more(&busy, &idle).await?;
        replication.silence();
        process_more(&busy, &idle).await?;
        let before = [(&busy, count_effects(&busy).await?), (&idle, count_effects(&idle).await?)];

        // Kafka's offsets are ahead of the new primary until the workers have rewound.
        let _suspended = (busy.look_away().await, idle.look_away().await);
        trial.injected(Fault::ReplicaPromotions);
        primary.stop().await;
        busy.journal.strike_all();
        drop(replication);
        endpoint.redirect(&replica.url().parse()?);
        primary = replica;
        for (stage, effects) in before {
            ensure!(count_effects(stage).await? < effects, "the replica did not lag");
        }
        sleep(READ_ONLY_PERIOD).await;
        let promoted: bool =
            sqlx::query_scalar("SELECT pg_promote()").fetch_one(&mut busy.connect().await?).await?;
        ensure!(promoted, "the replica was not promoted");
        trial.observed(Fault::ReplicaPromotions);
        for (stage, effects) in before {
            until_recovered(stage, effects).await?;
        }
    }
    tokio::try_join!(trial.close(busy, busy_members), trial.close(idle, idle_members))?;
    Ok(())
}

/// Has both groups process more records and commit their offsets to Kafka.
async fn process_more(busy: &Stage, idle: &Stage) -> Result<()> {
    idle.write_valid(100).await;
    ensure!(busy.journal.until_applied(20).await, "the workers stopped applying records");
    for stage in [busy, idle] {
        let ends: Vec<_> = (0..).zip(stage.ledger.ends()).collect();
        let committed = stage.offsets().until_committed(&ends).await?;
        ensure!(committed.len() == ends.len(), "{}", stage.describe_lag());
    }
    Ok(())
}

/// Waits until the new primary has as many effects as the old one had, and covers Kafka's offsets.
async fn until_recovered(stage: &Stage, effects: i64) -> Result<()> {
    eventually(2 * PATIENCE, async || {
        sleep(Duration::from_millis(200)).await;
        let found = count_effects(stage).await?;
        ensure!(found >= effects, "only {found} of {effects} effects exist after the promotion");
        Ok(())
    })
    .await;
    let covered = stage.offsets().until_not_ahead(&mut stage.connect().await?).await?;
    ensure!(covered, "Kafka's offsets stayed ahead of the database");
    Ok(())
}

async fn count_effects(stage: &Stage) -> Result<i64> {
    Ok(sqlx::query_scalar("SELECT count(*) FROM effects").fetch_one(&mut stage.connect().await?).await?)
}
