//! Private brokers that fail.

use std::ops::Range;

use anyhow::Result;
use handstamp::source::Settle;
use handstamp::{Message, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::ShareTopic;
use krafka::auth::AuthConfig;

use crate::calls::{eventually, numbered, numbers, settle, take};
use crate::server::Server;
use crate::{LIMIT, drain, drain_reconnecting, open, publish_in_one_batch};

const ROUND: u32 = 300;

/// Returns messages that spread over the partitions.
fn keyed(numbers: Range<u32>) -> Vec<Message> {
    numbers
        .map(|number| Message::builder().key(number.to_string()).payload(number.to_string()).build())
        .collect()
}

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
        topic.publish(&keyed(first..first + ROUND)).await?;
        // These are never acknowledged, so they must come again.
        take(&source, 30).await?;
        broker.run(&["kill"])?;
        drain_reconnecting(&source, first..first + ROUND, true).await?;
        broker.run(&["up"])?;
        topic.until_in_sync().await?;
    }

    // Each broker has the only replica of one partition.
    let topic = ShareTopic::create_at(&addresses[0], AuthConfig::plaintext(), 3, LIMIT).await?;
    let bookmark = open(&topic, None).await?.backlog().await?.bookmark;
    topic.publish(&keyed(0..ROUND)).await?;
    brokers[2].run(&["stop"])?;
    let source = open(&topic, bookmark).await?;
    let online = drain(&source, 0..0).await?;
    assert!((1..ROUND).contains(&online.len().try_into()?) && source.done_until().await?.is_none());
    brokers[2].run(&["up"])?;
    let missing = (0..ROUND).find(|number| !online.contains(number)).unwrap_or_default();
    let rest = drain_reconnecting(&source, missing..missing + 1, true).await?;
    assert_eq!(rest.union(&online).count(), usize::try_from(ROUND)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_reuse_the_offsets_of_a_truncated_log_are_read() -> Result<()> {
    let broker = Server::start(&[], Vec::new())?;
    let topic = topic_on(&broker).await?;
    let segment = broker.first_segment(&topic.name);
    topic.publish(&numbered(0..5)).await?;
    let length = segment.metadata()?.len();
    topic.publish(&numbered(5..10)).await?;
    let source = open(&topic, None).await?;
    drain(&source, 0..10).await?;
    eventually(async || Ok(source.backlog().await.is_ok() && source.done_until().await?.is_some())).await?;
    let bookmark = source.backlog().await?.bookmark;
    source.close().await;

    broker.run(&["kill"])?;
    std::fs::File::options().write(true).open(segment)?.set_len(length)?;
    broker.run(&["up"])?;
    // The log passes its former end before any worker looks.
    topic.publish(&numbered(100..108)).await?;
    assert_eq!(drain(&open(&topic, bookmark).await?, 100..108).await?, (100..108).collect());
    Ok(())
}

async fn topic_on(broker: &Server) -> Result<ShareTopic> {
    ShareTopic::create_at(&broker.variable("KAFKA_BROKERS")?, AuthConfig::plaintext(), 1, LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_that_were_acknowledged_out_of_order_before_a_truncation_are_read() -> Result<()> {
    let broker = Server::start(&[], Vec::new())?;
    let topic = topic_on(&broker).await?;
    let segment = broker.first_segment(&topic.name);
    topic.publish(&numbered(0..5)).await?;
    let length = segment.metadata()?.len();
    topic.publish(&numbered(5..20)).await?;
    let source = open(&topic, None).await?;
    let mut held = take(&source, 20).await?;
    held.retain(|delivery| numbers(std::slice::from_ref(delivery))[0] >= 15);
    assert_eq!(settle(&source, &held, Settle::Ack).await, "Done");
    let bookmark = source.backlog().await?.bookmark;
    source.close().await;

    broker.run(&["kill"])?;
    std::fs::File::options().write(true).open(segment)?.set_len(length)?;
    broker.run(&["up"])?;
    topic.publish(&numbered(105..125)).await?;
    let seen = drain(&open(&topic, bookmark).await?, 105..125).await?;
    assert_eq!(seen, (0..5).chain(105..125).collect());
    Ok(())
}

/// The new leader cannot move the start offset past the acknowledged records, and they fill its window.
#[tokio::test(flavor = "multi_thread")]
async fn a_broker_restart_during_a_retry_blocks_nothing() -> Result<()> {
    let broker = Server::start(&[], Vec::new())?;
    let topic = topic_on(&broker).await?;
    topic.configure("share.partition.max.record.locks", "100").await?;
    publish_in_one_batch(&topic, 0..150).await?;
    let source = open(&topic, None).await?;
    let mut held = take(&source, 150).await?;
    held.retain(|delivery| numbers(std::slice::from_ref(delivery)) != [0]);
    assert_eq!(settle(&source, &held, Settle::Ack).await, "Done");

    broker.run(&["kill"])?;
    broker.run(&["up"])?;
    drain(&source, 0..1).await?;
    // More than a leader change causes to be reread.
    topic.publish(&numbered(150..1_000)).await?;
    assert!(drain(&source, 150..1_000).await?.contains(&999));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_broker_with_the_default_replication_factor_names_the_setting() -> Result<()> {
    let setting = "share.coordinator.state.topic.replication.factor";
    let broker = Server::start(&[], vec![("KAFKA_PROPERTIES", format!("{setting}=3"))])?;
    let error = open(&topic_on(&broker).await?, None).await.unwrap_err().to_string();
    assert!(error.contains(setting), "{error}");
    Ok(())
}
