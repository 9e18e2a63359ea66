//! Leader failover in a three-broker cluster under load.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use handstamp_tests::KafkaCluster;

use crate::faults::process::until_reading;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F28",
    what: "three brokers: rolling restart, and SIGKILL of a leader",
    quotas: &[Quota::new(Fault::RollingRestarts, 3, 15), Quota::new(Fault::LeaderKills, 1, 10)],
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
        let testbed = trial.testbed(setup.on_cluster(&cluster).await).await?;
        let mut members: Vec<_> =
            ["0", "1"].map(|name| testbed.spawn_worker(&WorkerSpec::dynamic(name))).into();
        until_reading(&mut members).await?;
        groups.push((testbed, members));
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
        for (testbed, _) in &groups {
            let resumed = testbed.journal.until_applied(20).await && testbed.until_caught_up().await;
            ensure!(resumed, "the workers did not catch up while broker {id} was down");
        }
        cluster.broker(id).start().await;
    }
    try_join_all(groups.into_iter().map(|(testbed, members)| trial.close(testbed, members))).await?;
    Ok(())
}
