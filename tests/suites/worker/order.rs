//! Order within a partition, or within a key.

use std::collections::BTreeSet;

use handstamp::Disposition::{Applied, Duplicate};
use handstamp::{BoxError, EventId, Inbox, idempotent};
use handstamp_tests::{Record, Running, eventually, reached};
use sqlx::Postgres;

use crate::credit::{credit_by_key, write_effect};
use crate::fixture::{SOON, WorkerFixture, count, event, event_id, events};
use crate::gate::{Gate, gated};

/// Fails the first time for every fifth event.
#[idempotent(consumer = "stumbling", key = header("event_id"))]
async fn stumble(EventId(event): EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    let attempt = inbox.attempt();
    write_effect(inbox, &event, attempt).await?;
    if attempt == 1 && event.ends_with('5') {
        return Err("not yet".into());
    }
    Ok(())
}

#[tokio::test]
async fn order_within_a_partition_is_kept_across_retries() {
    let fixture = WorkerFixture::new(3).await;
    let sent = |partition: i32| (0..30).map(move |number| format!("{partition}-{number}"));
    for partition in 0..3 {
        fixture.topic.produce_all(sent(partition).map(|id| event(&id).partition(partition))).await;
    }
    let mut worker = Running::start(fixture.worker().consume::<stumble>(fixture.topic.name()));
    worker.until_done(90).await;
    worker.stop().await.expect("a clean stop");
    let effects = fixture.effects().await;
    for partition in 0..3 {
        let applied = effects.iter().filter(|event| event.starts_with(&format!("{partition}-")));
        assert!(applied.eq(&sent(partition).collect::<Vec<_>>()), "partition {partition}: {effects:?}");
    }
}

#[idempotent(consumer = "stumbling-by-key", key = header("event_id"), order = key)]
async fn stumble_by_key(event: EventId, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    stumble(event, inbox).await
}

#[tokio::test]
async fn order_within_a_key_is_kept_across_retries() {
    const KEYS: usize = 5;
    const EACH: usize = 20;
    let fixture = WorkerFixture::new(1).await;
    let sent = (0..KEYS * EACH).map(|number| (number % KEYS, format!("{}-{}", number % KEYS, number / KEYS)));
    let records = sent.map(|(key, id)| event(&id).key(key.to_string()));
    fixture.topic.produce_all(records.collect::<Vec<Record>>()).await;
    let mut worker = Running::start(fixture.worker().consume::<stumble_by_key>(fixture.topic.name()));
    worker.until_done(KEYS * EACH).await;
    worker.stop().await.expect("a clean stop");
    let effects = fixture.effects().await;
    for key in 0..KEYS {
        let applied = effects.iter().filter(|event| event.starts_with(&format!("{key}-")));
        let expected: Vec<_> = (0..EACH).map(|number| format!("{key}-{number}")).collect();
        assert!(applied.eq(&expected), "key {key}: {effects:?}");
    }
}

#[tokio::test]
async fn a_slow_key_does_not_block_others() {
    const OTHERS: usize = 30;
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated("slow").key("slow")).await;
    let mut worker = Running::start(fixture.worker().consume::<credit_by_key>(fixture.topic.name()));
    gate.wait_for_handlers(1).await;
    // A few of them may share its track.
    fixture.topic.produce_all(events(OTHERS)).await;
    worker.until_done(OTHERS / 2).await;
    assert!(!fixture.effects().await.contains(&"slow".to_owned()));
    assert_eq!(fixture.committed(0).await.unwrap_or(0), 0, "the offset waits for the lowest");
    gate.open().await;
    worker.until_committed(0, i64::try_from(OTHERS + 1).expect("few")).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await.len(), OTHERS + 1);
}

#[tokio::test]
async fn a_kill_after_out_of_order_commits_applies_each_once() {
    const OTHERS: usize = 30;
    let fixture = WorkerFixture::new(1).await;
    let mut gate = Gate::close(&fixture).await;
    let mut process = fixture.process(&["--by-key"]);
    fixture.topic.produce(gated("slow").key("slow")).await;
    gate.wait_for_handlers(1).await;
    fixture.topic.produce_all(events(OTHERS)).await;
    eventually(SOON, async || {
        let done = fixture.effects().await.len();
        reached(done.min(OTHERS / 2), OTHERS / 2)
    })
    .await;
    process.kill().await;
    gate.open().await;
    let done_before = fixture.effects().await.len();
    let mut restarted = Running::start(fixture.worker().consume::<credit_by_key>(fixture.topic.name()));
    let done = restarted.until_done(OTHERS + 1).await;
    restarted.stop().await.expect("a clean stop");
    let counts = [Applied, Duplicate].map(|disposition| count(&done, disposition));
    assert_eq!(counts, [OTHERS + 1 - done_before, done_before]);
    let effects = fixture.effects().await;
    let expected: BTreeSet<_> = (0..OTHERS).map(event_id).chain(["slow".to_owned()]).collect();
    assert_eq!((effects.len(), effects.into_iter().collect()), (OTHERS + 1, expected));
}
