use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::faults::process::until_reading;
use crate::faults::scenario::{Expects, Fault, Quota, Scenario};
use crate::faults::testbed::{Setup, WorkerSpec};
use crate::faults::trial::Trial;

pub const SCENARIO: Scenario = Scenario {
    id: "F13",
    what: "broker kills, restarts and freezes",
    quotas: &[Quota::new(Fault::BrokerRestarts, 10, 100), Quota::new(Fault::BrokerFreezes, 3, 30)],
    expects: Expects { duplicates: false, takeovers: false, no_redelivery: false },
    run: |trial| Box::pin(run(trial)),
};

const SESSION: u64 = 1_500;

/// Runs two static members and a dynamic one. The latter is replaced while the broker is frozen, so it may receive an
/// empty broker list and must recover from that.
async fn run(trial: Arc<Trial>) -> Result<()> {
    let testbed = trial.testbed(Setup::default().surviving_broker_kills()).await?;
    let specs = [WorkerSpec::fixed("0"), WorkerSpec::fixed("1"), WorkerSpec::dynamic("2")];
    let mut members: Vec<_> = specs.iter().map(|spec| testbed.spawn_worker(spec)).collect();
    until_reading(&mut members).await?;
    let mut random = trial.random(0);
    let kafka = &trial.servers.kafka;
    loop {
        let faults = [Fault::BrokerRestarts, Fault::BrokerFreezes].into_iter();
        let wanted: Vec<_> = faults.filter(|fault| trial.wants(*fault)).collect();
        if wanted.is_empty() {
            break;
        }
        let fault = random.pick(&wanted);
        ensure!(testbed.journal.until_applied(20).await, "the workers stopped applying records");
        trial.injected(fault);
        let silent = if fault == Fault::BrokerRestarts {
            kafka.kill().await;
            let silent = !answers(kafka.brokers()).await;
            // Now and then longer than a session.
            sleep(Duration::from_millis(if random.chance(200) { SESSION * 2 } else { 0 })).await;
            kafka.start().await;
            silent
        } else {
            kafka.pause().await;
            let silent = !answers(kafka.brokers()).await;
            members.pop().expect("the dynamic member is missing").kill().await?;
            members.push(testbed.spawn_worker(&specs[2]));
            sleep(Duration::from_millis(random.between(SESSION, SESSION * 3))).await;
            kafka.resume().await;
            members[2].until_done(1).await?;
            silent
        };
        if silent && testbed.journal.until_applied(1).await {
            trial.observed(fault);
        }
    }
    trial.close(testbed, members).await
}

/// Whether the broker answers a new client.
pub async fn answers(brokers: &str) -> bool {
    let consumer: BaseConsumer =
        ClientConfig::new().set("bootstrap.servers", brokers).create().expect("failed to create a consumer");
    let asked = move || consumer.fetch_metadata(None, Duration::from_millis(500)).is_ok();
    spawn_blocking(asked).await.expect("no panic")
}
