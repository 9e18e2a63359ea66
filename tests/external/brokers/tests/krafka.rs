//! What the share group source assumes about krafka and the broker. Run these first after upgrading either:
//!
//! ```sh
//! tests/services --only kafka run cargo test --package handstamp-brokers --features krafka --test krafka
//! ```

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use handstamp::Message;
use handstamp_brokers::share_topic::{LOCK, ShareTopic, connect};
use handstamp_brokers::variable;
use krafka::__private::network::{BrokerConnection, ConnectionConfig};
use krafka::__private::protocol::{
    ApiKey, ShareFetchPartition, ShareFetchRequest, ShareFetchResponse, ShareFetchTopic,
    ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use krafka::admin::{DescribeShareGroupOffsetsOptions, DescribeTopicsOptions};
use krafka::share_consumer::{AcknowledgementMode, AcquireMode, ShareConsumer};
use krafka::{ConsumerRecord, KrafkaError};
use tokio::time::sleep;

const TICK: Duration = Duration::from_millis(100);
const MAX_TICKS: usize = 600;

async fn topic_with(records: usize) -> Result<ShareTopic> {
    let topic = ShareTopic::create(1, 5).await?;
    topic.send(&vec![Message::builder().payload("value").build(); records]).await?;
    Ok(topic)
}

async fn join(topic: &ShareTopic) -> Result<ShareConsumer> {
    let builder = connect().await?.share_consumer(&topic.name).metrics_push(false).max_poll_records(1);
    let builder =
        builder.acknowledgement_mode(AcknowledgementMode::Explicit).acquire_mode(AcquireMode::RecordLimit);
    let consumer = builder.fetch_max_wait(TICK).build().await?;
    consumer.subscribe([&topic.name]).await?;
    for _ in 0..MAX_TICKS {
        if !consumer.assignment().is_empty() {
            return Ok(consumer);
        }
        sleep(TICK).await;
    }
    bail!("the member got no partition")
}

async fn receive(consumer: &ShareConsumer) -> Result<ConsumerRecord> {
    consumer.poll(Duration::from_mins(1)).await?.pop().context("no record arrived")
}

async fn commit(consumer: &ShareConsumer) -> Result<()> {
    Ok(consumer.commit().await?.into_values().collect::<Result<(), _>>()?)
}

/// Connects to the only broker, which is every leader and coordinator.
async fn dial() -> Result<BrokerConnection> {
    Ok(BrokerConnection::connect(&variable("KAFKA_BROKERS")?, ConnectionConfig::default()).await?)
}

async fn group_epoch(topic: &ShareTopic) -> Result<i32> {
    let request = ShareGroupDescribeRequest {
        group_ids: vec![topic.name.clone()],
        include_authorized_operations: false,
    };
    let mut body =
        dial().await?.send_request(ApiKey::ShareGroupDescribe, 1, |buffer| request.encode_v1(buffer)).await?;
    Ok(ShareGroupDescribeResponse::decode_v1(&mut body)?.groups[0].group_epoch)
}

/// A share session on a bare connection.
struct Session {
    connection: BrokerConnection,
    request: ShareFetchRequest,
}

impl Session {
    async fn open(topic: &ShareTopic, member: &ShareConsumer) -> Result<Self> {
        let described =
            topic.cluster.admin().describe_topics([&topic.name], DescribeTopicsOptions::default()).await?;
        let topic_id = described.into_values().next().context("no topic")??.topic_id;
        let partitions =
            vec![ShareFetchPartition { partition_index: 0, acknowledgement_batches: Vec::new() }];
        let request = ShareFetchRequest {
            group_id: Some(topic.name.clone()),
            member_id: Some(member.member_id()),
            share_session_epoch: 0,
            max_wait_ms: 100,
            min_bytes: 1,
            max_bytes: 1 << 20,
            max_records: 1,
            batch_size: 1,
            topics: vec![ShareFetchTopic { topic_id, partitions }],
            forgotten_topics: Vec::new(),
        };
        Ok(Self { connection: dial().await?, request })
    }

    /// Returns the first offset, last offset and delivery count of the next acquisition.
    async fn acquire(&mut self) -> Result<(i64, i64, i16)> {
        for _ in 0..MAX_TICKS {
            let sent = self
                .connection
                .send_request(ApiKey::ShareFetch, 2, |buffer| self.request.encode_v2(buffer, 1, false));
            let response = ShareFetchResponse::decode_v2(&mut sent.await?)?;
            ensure!(response.error_code.is_ok(), "{response:?}");
            self.request.share_session_epoch += 1;
            let partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
            if let Some(range) = partitions.flat_map(|partition| partition.acquired_records).next() {
                return Ok((range.first_offset, range.last_offset, range.delivery_count));
            }
        }
        bail!("no record arrived")
    }
}

#[tokio::test]
async fn renewal_keeps_a_record_from_another_member() -> Result<()> {
    let topic = topic_with(1).await?;
    let (holder, other) = (join(&topic).await?, join(&topic).await?);
    let record = receive(&holder).await?;
    for _ in 0..9 {
        holder.renew(&record)?;
        commit(&holder).await?;
        assert!(other.poll(LOCK / 3).await?.is_empty());
    }
    holder.ack(&record)?;
    commit(&holder).await?;
    assert_eq!((record.delivery_count, topic.lag().await?), (Some(1), 0));
    topic.remove().await
}

/// If this fails, the source may no longer need its own sessions.
#[tokio::test]
async fn the_share_consumer_cannot_poll_while_it_holds_a_record() -> Result<()> {
    let topic = topic_with(2).await?;
    let consumer = join(&topic).await?;
    consumer.renew(&receive(&consumer).await?)?;
    std::assert_matches!(consumer.poll(TICK).await, Err(KrafkaError::IllegalState { .. }));
    topic.remove().await
}

#[tokio::test]
async fn a_bare_session_fetches_while_it_holds_records_and_keeps_to_its_limit() -> Result<()> {
    let topic = topic_with(10).await?;
    let member = join(&topic).await?;
    let mut session = Session::open(&topic, &member).await?;
    assert_eq!([session.acquire().await?, session.acquire().await?], [(0, 0, 1), (1, 1, 1)]);
    topic.remove().await
}

#[tokio::test]
async fn a_session_that_moves_to_a_new_connection_keeps_its_locks() -> Result<()> {
    let topic = topic_with(10).await?;
    let member = join(&topic).await?;
    let (mut old, mut new) = (Session::open(&topic, &member).await?, Session::open(&topic, &member).await?);
    assert_eq!([old.acquire().await?, new.acquire().await?], [(0, 0, 1), (1, 1, 1)]);
    old.connection.close().await;
    sleep(3 * TICK).await;
    assert_eq!(new.acquire().await?, (2, 2, 1));
    topic.remove().await
}

#[tokio::test]
async fn five_members_archive_a_record_and_each_raises_the_epoch() -> Result<()> {
    let topic = topic_with(1).await?;
    for delivery in 1..=5 {
        let consumer = join(&topic).await?;
        assert_eq!(receive(&consumer).await?.delivery_count, Some(delivery));
        let epoch = group_epoch(&topic).await?;
        consumer.close().await?;
        assert!(group_epoch(&topic).await? > epoch);
    }
    let consumer = join(&topic).await?;
    assert!(consumer.poll(2 * LOCK).await?.is_empty());
    assert_eq!(topic.lag().await?, 0);

    let reader = topic.cluster.consumer_without_group().metrics_push(false).build().await?;
    reader.assign(&topic.name, vec![0]).await?;
    reader.seek(&topic.name, 0, 0).await?;
    assert_eq!(reader.poll(Duration::from_mins(1)).await?.len(), 1, "the topic still has the record");
    topic.remove().await
}

#[tokio::test]
async fn the_start_offset_trails_the_last_acknowledgement_but_the_lag_does_not() -> Result<()> {
    let topic = topic_with(3).await?;
    let consumer = join(&topic).await?;
    for _ in 0..3 {
        consumer.ack(&receive(&consumer).await?)?;
        commit(&consumer).await?;
    }
    let options = DescribeShareGroupOffsetsOptions::default();
    let positions = topic.cluster.admin().describe_share_group_offsets(&topic.name, options).await?;
    let position = positions.into_values().next().context("no position")??;
    assert!(position.start_offset >= 2 && position.lag == Some(0), "{position:?}");
    topic.remove().await
}
