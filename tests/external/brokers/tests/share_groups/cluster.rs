//! A replicated topic on three private brokers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use handstamp::source::Settle;
use handstamp::{Message, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::ShareTopic;
use krafka::auth::AuthConfig;

use crate::calls::{numbers, settle, take};
use crate::server::Server;
use crate::{LIMIT, WAIT, open};

const ROUND: u32 = 300;

fn node(id: u8, controller: &str) -> Result<Server> {
    let variables = [
        ("KAFKA_CLUSTER_ID", "ShareGroupTestClusterA"),
        ("KAFKA_NODE_ID", &id.to_string()),
        ("KAFKA_CONTROLLER", controller),
    ];
    Server::start(&[], variables.map(|(name, value)| (name, value.to_owned())).into())
}

/// The brokers die in turn, so the leaders, the group coordinator and the share coordinator all move.
#[tokio::test(flavor = "multi_thread")]
async fn reading_continues_while_any_one_broker_is_down() -> Result<()> {
    let controller = node(0, "")?;
    let address = controller.variable("KAFKA_BROKERS")?;
    let brokers = [node(1, &address)?, node(2, &address)?, node(3, &address)?];
    let addresses =
        brokers.iter().map(|broker| broker.variable("KAFKA_BROKERS")).collect::<Result<Vec<_>>>()?;
    let topic = ShareTopic::create_at(&addresses.join(","), AuthConfig::plaintext(), 12, LIMIT).await?;
    let source = open(&topic, None).await?;
    for (first, broker) in (0..).step_by(ROUND.try_into()?).zip(&brokers) {
        let keyed =
            |number: u32| Message::builder().key(number.to_string()).payload(number.to_string()).build();
        topic.publish(&(first..first + ROUND).map(keyed).collect::<Vec<_>>()).await?;
        let (mut missing, started) = ((first..first + ROUND).collect::<BTreeSet<_>>(), Instant::now());
        // These are never acknowledged, so they must come again.
        take(&source, 30).await?;
        broker.run(&["kill"])?;
        while !missing.is_empty() || !source.backlog().await.is_ok_and(|backlog| backlog.messages == Some(0))
        {
            ensure!(started.elapsed() < Duration::from_mins(2), "still waiting for {missing:?}");
            let deliveries = source.receive(100, WAIT).await?;
            settle(&source, &deliveries, Settle::Ack).await;
            for number in numbers(&deliveries) {
                missing.remove(&number);
            }
            if deliveries.is_empty() {
                // The worker's probe, which starts rereads.
                let _fails_during_elections = source.backlog().await;
            }
        }
        broker.run(&["up"])?;
        topic.until_in_sync().await?;
    }
    Ok(())
}
