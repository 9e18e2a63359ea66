//! Offsets that no record has: transaction markers, aborted records, compaction.

use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{Running, TestDatabase, TestTopic, eventually, unique};
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use tokio::task::spawn_blocking;

use crate::fixture::{OffsetsFixture, SOON, event, ids};

/// Writes the events to partition 0 in one transaction.
fn transaction(config: &ClientConfig, topic: &str, ids: &[String], commit: bool) {
    let mut config = config.clone();
    config.set("transactional.id", unique("transaction"));
    let producer: BaseProducer = config.create().expect("a producer can be made");
    producer.init_transactions(SOON).expect("the coordinator answers");
    producer.begin_transaction().expect("a transaction begins");
    for id in ids {
        let headers = OwnedHeaders::new().insert(Header { key: "event_id", value: Some(id) });
        let record: BaseRecord<'_, [u8], str> =
            BaseRecord::to(topic).partition(0).payload("{}").headers(headers);
        producer.send(record).expect("the queue has room");
    }
    producer.flush(SOON).expect("the records arrive");
    if commit {
        producer.commit_transaction(SOON).expect("it commits");
    } else {
        producer.abort_transaction(SOON).expect("it aborts");
    }
}

async fn run_transaction(fixture: &OffsetsFixture, ids: Vec<String>, commit: bool) {
    let (config, topic) = (fixture.client(), fixture.topic.name().to_owned());
    spawn_blocking(move || transaction(&config, &topic, &ids, commit)).await.expect("no panic");
}

/// Markers are written after the producer has heard that its transaction ended.
async fn until_end(fixture: &OffsetsFixture, expected: i64) {
    eventually(SOON, async || {
        let end = fixture.topic.end_offset(0).await;
        ensure!(end == expected, "the log ends at {end}, not at {expected}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn lag_reaches_zero_after_a_commit_marker() {
    let fixture = OffsetsFixture::new(1).await;
    let running = Running::start(fixture.worker());
    run_transaction(&fixture, ids("e", 0..3), true).await;
    until_end(&fixture, 4).await;
    fixture.until_at(0, 4).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, ids("e", 0..3));
}

#[tokio::test]
async fn lag_reaches_zero_after_skipping_aborted_records() {
    let fixture = OffsetsFixture::new(1).await;
    let running = Running::start(fixture.worker());
    run_transaction(&fixture, ids("e", 0..3), true).await;
    run_transaction(&fixture, ids("aborted", 0..2), false).await;
    until_end(&fixture, 7).await;
    fixture.until_at(0, 7).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, ids("e", 0..3));
}

/// The worker never sees a record of this partition, only its position.
#[tokio::test]
async fn lag_reaches_zero_with_only_aborted_records() {
    let fixture = OffsetsFixture::new(1).await;
    run_transaction(&fixture, ids("aborted", 0..2), false).await;
    let running = Running::start(fixture.worker());
    fixture.until_at(0, 3).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, ids("e", 0..0));
}

#[tokio::test]
async fn compaction_gaps_do_not_block() {
    let compacting = [
        ("cleanup.policy", "compact"),
        ("segment.ms", "300"),
        ("min.cleanable.dirty.ratio", "0.01"),
        ("max.compaction.lag.ms", "1000"),
    ];
    let fixture =
        OffsetsFixture::with(TestTopic::with(1, &compacting).await, TestDatabase::new().await).await;
    let keyed = |id: &String| event(id).key("the same").partition(0);
    fixture.topic.produce_all(ids("old", 0..20).iter().map(keyed)).await;
    eventually(Duration::from_mins(1), async || {
        // Only a closed segment is compacted, and a new record closes it.
        fixture.topic.produce_all(ids("new", 0..1).iter().map(keyed)).await;
        let left = fixture.topic.read_all().await.len();
        let end = usize::try_from(fixture.topic.end_offset(0).await)?;
        ensure!(left < end, "{left} of {end} records are left");
        Ok(())
    })
    .await;
    let running = Running::start(fixture.worker());
    eventually(SOON, async || {
        let end = fixture.topic.end_offset(0).await;
        let (stored, committed) =
            (fixture.progress(0).await, fixture.topic.committed_offset(&fixture.group, 0).await);
        ensure!((stored, committed) == (Some(end), Some(end)), "{stored:?} and {committed:?} of {end}");
        Ok(())
    })
    .await;
    running.stop().await.expect("a clean stop");
    let applied = fixture.applied().await;
    assert!(applied.contains(&"new000000".to_owned()), "{applied:?}");
    assert!(applied.len() < 21 && applied.windows(2).all(|two| two[0] != two[1]), "{applied:?}");
}
