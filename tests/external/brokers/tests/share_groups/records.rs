//! Transactions, compression, and changes to the topic.

use anyhow::Result;
use handstamp::source::{Settle, SourceError};
use handstamp::{Message, Source};
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::ShareTopic;
use krafka::Record;
use krafka::admin::{
    ConfigOp, ConfigResource, CreatePartitionsOptions, DeleteRecordsOptions, IncrementalAlterConfigsOptions,
    TopicPartition,
};
use krafka::producer::TransactionalProducer;

use crate::calls::{eventually, headers, numbered, numbers, opened, settle, take};
use crate::{LIMIT, WAIT, crash_until_archived, drain, open, publish_in_one_batch, receive, topic_with};

async fn configure_topic(topic: &ShareTopic, name: &str, value: &str) -> Result<()> {
    let changes = vec![(ConfigResource::topic(&topic.name), vec![ConfigOp::set(name, value)])];
    let (admin, options) = (topic.cluster.admin(), IncrementalAlterConfigsOptions::default());
    admin.incremental_alter_configs(changes, options).await?.into_values().collect::<Result<(), _>>()?;
    // A broker applies changes in order, so it has the topic's once it reports this one.
    topic.configure("share.heartbeat.interval.ms", &(251 + topic.lag().await?).to_string()).await
}

async fn transactional(topic: &ShareTopic) -> Result<TransactionalProducer> {
    Ok(topic.cluster.producer().metrics_push(false).build_transactional(&topic.name).await?)
}

/// Begins a transaction with records whose payloads are these numbers.
async fn begin(
    producer: &TransactionalProducer,
    topic: &ShareTopic,
    numbers: std::ops::Range<u32>,
) -> Result<()> {
    producer.begin()?;
    for number in numbers {
        drop(producer.enqueue(Record::new(&topic.name, number.to_string())).await?);
    }
    Ok(producer.flush().await?)
}

#[tokio::test]
async fn a_large_aborted_transaction_blocks_nothing() -> Result<()> {
    let topic = topic_with(&[]).await?;
    let (source, producer) = (opened(&topic).await?, transactional(&topic).await?);
    // More than the broker keeps in flight.
    begin(&producer, &topic, 100..10_000).await?;
    assert_eq!(source.backlog().await?.messages, Some(0), "the transaction is open");
    producer.abort().await?;
    begin(&producer, &topic, 0..3).await?;
    producer.commit().await?;
    begin(&producer, &topic, 50..60).await?;
    producer.abort().await?;
    assert_eq!(drain(&source, 0..3).await?, [0, 1, 2].into());
    let bookmark = source.backlog().await?.bookmark;
    source.close().await;

    // A restart returns the partition to the group, whose deliveries have an identity.
    let source = open(&topic, bookmark).await?;
    topic.publish(&numbered(3..4)).await?;
    let delivery = receive(&source).await?;
    assert_eq!((delivery.message.payload(), delivery.identity.is_some()), (Some(&b"3"[..]), true));
    topic.delete().await
}

#[tokio::test]
async fn a_reread_omits_aborted_records_and_keeps_to_its_room() -> Result<()> {
    let topic = topic_with(&[]).await?;
    let (survivor, producer) = (opened(&topic).await?, transactional(&topic).await?);
    begin(&producer, &topic, 50..60).await?;
    producer.abort().await?;
    begin(&producer, &topic, 0..3).await?;
    producer.commit().await?;
    crash_until_archived(&topic).await?;
    survivor.backlog().await?;
    let (first, rest) = (take(&survivor, 2).await?, survivor.receive(10, WAIT).await?);
    assert_eq!((numbers(&first), numbers(&rest)), (vec![0, 1], vec![2]));
    topic.delete().await
}

#[tokio::test]
async fn a_reread_equals_the_delivery_of_the_group() -> Result<()> {
    let topic = topic_with(&[]).await?;
    configure_topic(&topic, "message.timestamp.type", "LogAppendTime").await?;
    let (survivor, producer) =
        (opened(&topic).await?, topic.cluster.producer().metrics_push(false).build().await?);
    let record = Record::tombstone(&topic.name, "key").header("a", "1").null_header("b").timestamp(1);
    let _position = producer.send(record).await?;
    let delivered = receive(&opened(&topic).await?).await?.message;
    assert!(delivered.timestamp() > Some(1) && delivered.payload().is_none());
    crash_until_archived(&topic).await?;
    survivor.backlog().await?;
    let describe = |message: &Message| {
        format!(
            "{:?}",
            (message.id(), message.key(), message.payload(), headers(message), message.timestamp())
        )
    };
    assert_eq!(describe(&receive(&survivor).await?.message), describe(&delivered));
    topic.delete().await
}

#[tokio::test]
async fn every_compression_is_read() -> Result<()> {
    let topic = topic_with(&[]).await?;
    for (first, codec) in (0..).step_by(10).zip(["gzip", "snappy", "lz4", "zstd"]) {
        // The broker recompresses, so Java's encoders write the batches.
        configure_topic(&topic, "compression.type", codec).await?;
        topic.publish(&numbered(first..first + 10)).await?;
    }
    assert_eq!(numbers(&take(&opened(&topic).await?, 40).await?), (0..40).collect::<Vec<_>>());
    topic.delete().await
}

#[tokio::test]
async fn large_compressed_records_shrink_the_next_receive() -> Result<()> {
    let topic = topic_with(&[]).await?;
    configure_topic(&topic, "compression.type", "zstd").await?;
    topic.publish(&vec![crate::message(&" ".repeat(1 << 20)); 40]).await?;
    let source = opened(&topic).await?;
    receive(&source).await?;
    assert_eq!(source.receive(1_000, 20 * WAIT).await?.len(), 2);
    topic.delete().await
}

#[tokio::test]
async fn an_added_partition_is_read_from_its_start() -> Result<()> {
    let topic = topic_with(&["0"]).await?;
    let source = opened(&topic).await?;
    assert_eq!(settle(&source, &take(&source, 1).await?, Settle::Ack).await, "Done");
    let added = topic
        .cluster
        .admin()
        .create_partitions([(&topic.name, 2)], CreatePartitionsOptions::default())
        .await?;
    added.into_values().collect::<Result<(), _>>()?;
    eventually(async || {
        let producer =
            handstamp_brokers::share_topic::connect().await?.producer().metrics_push(false).build().await?;
        Ok(producer.send(Record::new(&topic.name, "1").partition(1)).await.is_ok())
    })
    .await?;
    assert_eq!(numbers(&take(&source, 1).await?), [1]);
    topic.delete().await
}

#[tokio::test]
async fn records_deleted_before_their_delivery_are_reported_once() -> Result<()> {
    let topic = ShareTopic::create(1, LIMIT).await?;
    let source = opened(&topic).await?;
    topic.publish(&numbered(0..10)).await?;
    assert_eq!(settle(&source, &take(&source, 3).await?, Settle::Ack).await, "Done");
    let bookmark = source.backlog().await?.bookmark;
    source.close().await;
    let before = [(TopicPartition::new(&topic.name, 0), 8)];
    topic.cluster.admin().delete_records(before, DeleteRecordsOptions::default()).await?;

    let source = open(&topic, bookmark).await?;
    let result = source.receive(10, WAIT).await;
    std::assert_matches!(result, Err(SourceError::Lost { messages: 5, .. }));
    assert_eq!(source.backlog().await?.messages, Some(2));
    assert_eq!(numbers(&take(&source, 2).await?), [8, 9]);
    topic.delete().await
}

#[tokio::test]
async fn the_bookmark_covers_the_whole_of_a_large_batch() -> Result<()> {
    let topic = topic_with(&[]).await?;
    topic.configure("share.partition.max.record.locks", "100").await?;
    publish_in_one_batch(&topic, 0..1_000).await?;
    let survivor = opened(&topic).await?;
    // The broker hands out the whole batch, although it is ten times its limit.
    for _ in 0..3 {
        take(&opened(&topic).await?, 1_000).await?;
    }
    for _ in 0..LIMIT {
        let member = opened(&topic).await?;
        assert_eq!(settle(&member, &take(&member, 1).await?, Settle::Ack).await, "Done");
        member.close().await;
    }
    survivor.backlog().await?;
    let other = opened(&topic).await?;
    drain(&other, 0..0).await?;
    other.close().await;
    assert_eq!(drain(&survivor, 0..0).await?.len(), 1_000);
    topic.delete().await
}
