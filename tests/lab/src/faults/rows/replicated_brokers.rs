//! Leader failover in a three-broker cluster under load.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use handstamp_tests::KafkaCluster;

use crate::faults::member::until_reading;
use crate::faults::row::{Ask, Expects, Fault, Row};
use crate::faults::stage::{Post, Setup};
use crate::faults::trial::Trial;

pub const ROW: Row = Row {
    id: "F28",
    what: "three brokers: rolling restart, and SIGKILL of a leader",
    asks: &[Ask::new(Fault::RollingRestarts, 3, 15), Ask::new(Fault::LeaderKills, 1, 10)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

/// Runs two workers with the classic protocol and two with KIP-848. Both groups must catch up on every
/// partition while the broker is still down.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let cluster = KafkaCluster::launch().await;
    let setup = || Setup { partitions: 6, ..Setup::default() }.rate(20);
    let mut groups = Vec::new();
    for setup in [setup().session(6_000), setup().without_session().property("group.protocol", "consumer")] {
        let stage = trial.stage(setup.on_cluster(&cluster).await).await?;
        let mut members: Vec<_> = ["0", "1"].map(|name| stage.enlist(&Post::dynamic(name))).into();
        until_reading(&mut members).await?;
        groups.push((stage, members));
    }
    for next in KafkaCluster::BROKER_IDS.into_iter().cycle() {
        let states = cluster.until_in_sync().await;
        let (fault, id) = if trial.wants(Fault::RollingRestarts) {
            cluster.broker(next).stop().await;
            (Fault::RollingRestarts, next)
        } else if trial.wants(Fault::LeaderKills) {
            let led = |id: &i32| states.iter().filter(|state| state.leader == *id).count();
            let busiest = KafkaCluster::BROKER_IDS.into_iter().max_by_key(led).context("no brokers")?;
            cluster.broker(busiest).kill().await;
            (Fault::LeaderKills, busiest)
        } else {
            break;
        };
        trial.injected(fault);
        cluster.until_failed_over(id).await;
        trial.observed(fault);
        for (stage, _) in &groups {
            let resumed = stage.journal.until_applied(20).await && stage.until_caught_up().await;
            ensure!(resumed, "the workers did not catch up while broker {id} was down");
        }
        cluster.broker(id).start().await;
    }
    try_join_all(groups.into_iter().map(|(stage, members)| trial.close(stage, members))).await?;
    Ok(())
}
