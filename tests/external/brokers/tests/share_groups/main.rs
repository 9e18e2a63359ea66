//! What the conformance suite does not cover for Kafka share groups.

#[path = "../sources/calls.rs"]
#[expect(dead_code, reason = "the other sources use the rest")]
mod calls;
mod cluster;
mod deliveries;
mod records;
mod secured;
mod server;
mod worker;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use handstamp::source::{Delivery, Demand, Settle};
use handstamp::{Message, ShareGroup, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::ShareTopic;
use krafka::Record;

type Received = Delivery<<ShareGroup as Source>::Receipt>;

/// Kafka's default delivery limit.
const LIMIT: u32 = 5;
const WAIT: Duration = Duration::from_millis(500);

fn message(payload: &str) -> Message {
    Message::builder().payload(payload).build()
}

async fn topic_with(payloads: &[&str]) -> Result<ShareTopic> {
    let topic = ShareTopic::create(1, LIMIT).await?;
    topic.publish(&payloads.iter().copied().map(message).collect::<Vec<_>>()).await?;
    Ok(topic)
}

async fn publish_in_one_batch(topic: &ShareTopic, numbers: Range<u32>) -> Result<()> {
    let producer =
        topic.cluster.producer().metrics_push(false).linger(100 * WAIT).batch_size(1 << 20).build().await?;
    for number in numbers {
        drop(producer.enqueue(Record::new(&topic.name, number.to_string())).await?);
    }
    Ok(producer.flush().await?)
}

async fn open(topic: &ShareTopic, bookmark: Option<String>) -> Result<ShareGroup> {
    let (source, mut demand) = (topic.source()?, Demand::new("test"));
    demand.bookmark = bookmark;
    source.open(&demand).await?;
    Ok(source)
}

async fn receive(source: &ShareGroup) -> Result<Received> {
    Ok(calls::take(source, 1).await?.remove(0))
}

/// Probes, receives and acknowledges like a worker, until these payloads have arrived and nothing waits. Returns all
/// payloads that arrived.
async fn drain(source: &ShareGroup, expected: Range<u32>) -> Result<BTreeSet<u32>> {
    drain_reconnecting(source, expected, false).await
}

/// After a change of leader, Kafka can report a lag that it does not have. An idle worker then reconnects.
async fn drain_reconnecting(
    source: &ShareGroup,
    expected: Range<u32>,
    mut may_reconnect: bool,
) -> Result<BTreeSet<u32>> {
    let (mut seen, started) = (BTreeSet::new(), Instant::now());
    loop {
        let deliveries = source.receive(100, WAIT).await?;
        calls::settle(source, &deliveries, Settle::Ack).await;
        seen.extend(calls::numbers(&deliveries));
        // A probe can fail during an election.
        let waiting = if deliveries.is_empty() {
            source.backlog().await.map(|backlog| backlog.messages)
        } else {
            Ok(None)
        };
        let missing = expected.clone().filter(|number| !seen.contains(number)).count();
        if missing == 0 && matches!(waiting, Ok(Some(0))) {
            return Ok(seen);
        }
        if missing == 0
            && may_reconnect
            && started.elapsed() > Duration::from_mins(1)
            && let Ok(backlog) = source.backlog().await
        {
            eprintln!("reconnecting, because {:?} wait", backlog.messages);
            let mut demand = Demand::new("test");
            (demand.bookmark, may_reconnect) = (backlog.bookmark, false);
            source.close().await;
            source.open(&demand).await?;
        }
        ensure!(started.elapsed() < Duration::from_mins(2), "{missing} are missing, and {waiting:?} wait");
    }
}

/// Starts members that crash with what they have received, until the broker has archived every record.
async fn crash_until_archived(topic: &ShareTopic) -> Result<()> {
    for _ in 0..100 {
        if topic.backlog().await? == 0 {
            return Ok(());
        }
        open(topic, None).await?.receive(100, 4 * WAIT).await?;
    }
    anyhow::bail!("the broker did not archive the records")
}
