//! Messages that the worker must save from their broker.

use std::time::Duration;

use handstamp::source::{Demand, Terms};
use handstamp::testing::MemoryQueue;
use handstamp::{Message, Source};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::Running;

use crate::fixture::{QueueFixture, handler, until};

handler!(patient, key = header("event_id"), attempts = 1000, retry_for = off, breaker = off);
handler!(by_key, key = header("event_id"), attempts = 1000, retry_for = off, breaker = off, order = key);
handler!(upserts, key = header("event_id"), mode = upsert("the row is replaced whole"));
handler!(sequenced, key = header("event_id"), sequence(header("version"), per = message_key));
handler!(paid, key = header("event_id"), when = json("/type") == "paid");

async fn limited(deliveries: u32) -> QueueFixture {
    let (mut fixture, mut terms) = (QueueFixture::new().await, Terms::default());
    terms.delivery_limit = Some(deliveries);
    fixture.queue = MemoryQueue::with_terms("events", terms);
    fixture
}

async fn spend_deliveries(fixture: &QueueFixture, deliveries: u32) {
    for _ in 0..deliveries {
        let source = fixture.queue.source();
        source.open(&Demand::new("events")).await.expect("a connection");
        source.receive(1_000, Duration::ZERO).await.expect("messages");
        source.close().await;
    }
}

/// Another process applies the later events, and must learn from the database that earlier ones wait.
#[tokio::test]
async fn stored_messages_are_not_overtaken() {
    for orders_by_key in [false, true] {
        let fixture = limited(4).await;
        let start = || {
            let (worker, source) = (fixture.worker(), fixture.queue.source());
            Running::start(if orders_by_key {
                worker.consume_from::<by_key>(source)
            } else {
                worker.consume_from::<patient>(source)
            })
        };
        for id in ["down", "second"] {
            fixture.publish(id, "a");
        }
        spend_deliveries(&fixture, 3).await;
        let first = start();
        until(async || fixture.queue.is_empty()).await;
        first.stop().await.unwrap();
        fixture.publish("third", "a");
        fixture.publish("other", "b");
        let second = start();
        until(async || fixture.queue.len() < 2).await;
        fixture.execute("INSERT INTO fixed DEFAULT VALUES").await;
        assert_eq!(fixture.effects(4).await, ["other", "down", "second", "third"]);
        assert_eq!(fixture.dead_letters().await.len(), 0);
        second.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_blocked_key_leaves_room_for_the_others() {
    let fixture = QueueFixture::new().await;
    let blocked: Vec<_> =
        ["down".to_owned()].into_iter().chain((0..1_200).map(|number| number.to_string())).collect();
    for id in &blocked {
        fixture.publish(id, "blocked");
    }
    fixture.publish("other", "free");
    let worker = Running::start(fixture.worker().consume_from::<by_key>(fixture.queue.source()));
    handstamp_tests::eventually(crate::fixture::SOON, async || {
        let counts = "SELECT (SELECT count(*) FROM effects), (SELECT count(*) FROM handstamp.dead_letters)";
        let (effects, stored): (i64, i64) = sqlx::query_as(counts).fetch_one(fixture.pool()).await?;
        if effects == 0 {
            // Each stored message is progress.
            handstamp_tests::reached(stored, 1_201)?;
            anyhow::bail!("the other key's message is not applied");
        }
        Ok(())
    })
    .await;
    fixture.execute("INSERT INTO fixed DEFAULT VALUES").await;
    assert_eq!(fixture.effects(1_202).await[1..], blocked);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_filter_parks_unreadable_messages() {
    let fixture = QueueFixture::new().await;
    let sns = r#"{"Type":"Notification","TopicArn":"t","MessageId":"1","Message":"{\"type\":\"paid\"}"}"#;
    for (id, payload) in [
        ("sns", sns),
        ("list", r#"[{"type":"paid"}]"#),
        ("sent", r#"{"type":"sent"}"#),
        ("paid", r#"{"type":"paid"}"#),
    ] {
        fixture.queue.publish(&Message::builder().header("event_id", id).key(id).payload(payload).build());
    }
    let worker = Running::start(fixture.worker().consume_from::<paid>(fixture.queue.source()));
    assert_eq!(fixture.effects(1).await, ["paid"]);
    let letters = fixture.dead_letters().await;
    assert_eq!(letters.iter().map(|letter| &letter.reason).collect::<Vec<_>>(), ["filter", "filter"]);
    assert!(letters.iter().any(|letter| letter.error.contains("sns_envelope")), "{letters:?}");
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn an_upsert_may_repeat_an_earlier_message() {
    let fixture = limited(4).await;
    for id in ["on", "off", "on"] {
        fixture.publish(id, "a");
    }
    spend_deliveries(&fixture, 3).await;
    let worker = Running::start(fixture.worker().consume_from::<upserts>(fixture.queue.source()));
    assert_eq!(fixture.effects(3).await, ["on", "off", "on"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn dropping_a_stored_message_skips_its_version() {
    let fixture = limited(4).await;
    for (id, version) in [("bad", "1"), ("good", "2")] {
        fixture
            .queue
            .publish(&Message::builder().header("event_id", id).header("version", version).key("a").build());
    }
    spend_deliveries(&fixture, 3).await;
    let worker = Running::start(fixture.worker().consume_from::<sequenced>(fixture.queue.source()));
    until(async || fixture.dead_letters().await.iter().any(|letter| letter.reason == "early")).await;
    let rejected = Selection { reason: Some("rejected".into()), ..Selection::default() };
    assert_eq!(replays::drop_letters(fixture.pool(), &rejected).await.unwrap().ids.len(), 1);
    assert_eq!(fixture.effects(1).await, ["good"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_waits_after_others_died_too_soon_to_save_their_messages() {
    let fixture = limited(10).await;
    let start = || Running::start(fixture.worker().consume_from::<patient>(fixture.queue.source()));
    let starts = async || {
        sqlx::query_scalar::<_, i32>("SELECT starts FROM handstamp.queues")
            .fetch_one(fixture.pool())
            .await
            .ok()
    };
    let first = start();
    until(async || starts().await.is_some()).await;
    first.stop().await.unwrap();
    fixture.execute("UPDATE handstamp.queues SET starts = 20").await;
    fixture.publish("good", "a");
    let waiting = start();
    tokio::time::sleep(Duration::from_secs(2)).await;
    waiting.stop().await.unwrap();
    assert_eq!((fixture.queue.len(), starts().await), (1, Some(20)));
    fixture.execute("UPDATE handstamp.queues SET starts = 1").await;
    let last = start();
    assert_eq!(fixture.effects(1).await, ["good"]);
    last.stop().await.unwrap();
    assert_eq!(starts().await, Some(0));
}

#[tokio::test]
async fn only_received_messages_end_a_restart_loop() {
    let fixture = limited(10).await;
    let start = || Running::start(fixture.worker().consume_from::<patient>(fixture.queue.source()));
    let starts = async || {
        sqlx::query_scalar::<_, i32>("SELECT starts FROM handstamp.queues")
            .fetch_one(fixture.pool())
            .await
            .ok()
    };
    let first = start();
    until(async || starts().await.is_some()).await;
    first.stop().await.unwrap();
    fixture.execute("UPDATE handstamp.queues SET starts = 1").await;
    let idle = start();
    until(async || starts().await == Some(2)).await;
    until(async || starts().await < Some(2)).await;
    assert_eq!(starts().await, Some(1));
    fixture.publish("late", "a");
    assert_eq!(fixture.effects(1).await, ["late"]);
    until(async || starts().await == Some(0)).await;
    idle.stop().await.unwrap();
}
