//! Messages that the worker must save from their broker.

use std::time::Duration;

use handstamp::source::{Demand, Terms};
use handstamp::testing::MemoryQueue;
use handstamp::{Message, Source};
use handstamp_inbox::store::dead_letters::Selection;
use handstamp_inbox::store::replays;
use handstamp_tests::Running;

use crate::scene::{Scene, handler, until};

handler!(patient, key = header("event_id"), attempts = 1000);
handler!(by_key, key = header("event_id"), attempts = 1000, order = key);
handler!(upserts, key = header("event_id"), mode = upsert("the row is replaced whole"));
handler!(sequenced, key = header("event_id"), sequence(header("version"), per = message_key));
handler!(paid, key = header("event_id"), when = json("/type") == "paid");

async fn limited(deliveries: u32) -> Scene {
    let (mut scene, mut terms) = (Scene::new().await, Terms::default());
    terms.delivery_limit = Some(deliveries);
    scene.queue = MemoryQueue::with_terms("events", terms);
    scene
}

async fn spend_deliveries(scene: &Scene, deliveries: u32) {
    for _ in 0..deliveries {
        let source = scene.queue.source();
        source.open(&Demand::new("events")).await.expect("a connection");
        source.receive(1_000, Duration::ZERO).await.expect("messages");
        source.close().await;
    }
}

/// Another process applies the later events, and must learn from the database that earlier ones wait.
#[tokio::test]
async fn stored_messages_are_not_overtaken() {
    for orders_by_key in [false, true] {
        let scene = limited(4).await;
        let start = || {
            let (worker, source) = (scene.worker(), scene.queue.source());
            Running::start(if orders_by_key {
                worker.consume_from::<by_key>(source)
            } else {
                worker.consume_from::<patient>(source)
            })
        };
        for id in ["down", "second"] {
            scene.publish(id, "a");
        }
        spend_deliveries(&scene, 3).await;
        let first = start();
        until(async || scene.queue.is_empty()).await;
        first.stop().await.unwrap();
        scene.publish("third", "a");
        scene.publish("other", "b");
        let second = start();
        until(async || scene.queue.len() < 2).await;
        scene.execute("INSERT INTO fixed DEFAULT VALUES").await;
        assert_eq!(scene.effects(4).await, ["other", "down", "second", "third"]);
        assert_eq!(scene.dead_letters().await.len(), 0);
        second.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_blocked_key_leaves_room_for_the_others() {
    let scene = Scene::new().await;
    let blocked: Vec<_> =
        ["down".to_owned()].into_iter().chain((0..1_200).map(|number| number.to_string())).collect();
    for id in &blocked {
        scene.publish(id, "blocked");
    }
    scene.publish("other", "free");
    let worker = Running::start(scene.worker().consume_from::<by_key>(scene.queue.source()));
    until(async || sqlx::query("SELECT FROM effects").fetch_optional(scene.pool()).await.unwrap().is_some())
        .await;
    scene.execute("INSERT INTO fixed DEFAULT VALUES").await;
    assert_eq!(scene.effects(1_202).await[1..], blocked);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_filter_parks_unreadable_messages() {
    let scene = Scene::new().await;
    let sns = r#"{"Type":"Notification","TopicArn":"t","MessageId":"1","Message":"{\"type\":\"paid\"}"}"#;
    for (id, payload) in [
        ("sns", sns),
        ("list", r#"[{"type":"paid"}]"#),
        ("sent", r#"{"type":"sent"}"#),
        ("paid", r#"{"type":"paid"}"#),
    ] {
        scene.queue.publish(&Message::builder().header("event_id", id).key("key").payload(payload).build());
    }
    let worker = Running::start(scene.worker().consume_from::<paid>(scene.queue.source()));
    assert_eq!(scene.effects(1).await, ["paid"]);
    let letters = scene.dead_letters().await;
    assert_eq!(letters.iter().map(|letter| &letter.reason).collect::<Vec<_>>(), ["filter", "filter"]);
    assert!(letters[0].error.contains("sns_envelope"), "{}", letters[0].error);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn an_upsert_may_repeat_an_earlier_message() {
    let scene = limited(4).await;
    for id in ["on", "off", "on"] {
        scene.publish(id, "a");
    }
    spend_deliveries(&scene, 3).await;
    let worker = Running::start(scene.worker().consume_from::<upserts>(scene.queue.source()));
    assert_eq!(scene.effects(3).await, ["on", "off", "on"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn dropping_a_stored_message_skips_its_version() {
    let scene = limited(4).await;
    for (id, version) in [("bad", "1"), ("good", "2")] {
        scene
            .queue
            .publish(&Message::builder().header("event_id", id).header("version", version).key("a").build());
    }
    spend_deliveries(&scene, 3).await;
    let worker = Running::start(scene.worker().consume_from::<sequenced>(scene.queue.source()));
    until(async || scene.dead_letters().await.iter().any(|letter| letter.reason == "early")).await;
    let rejected = Selection { reason: Some("rejected".into()), ..Selection::default() };
    assert_eq!(replays::drop_letters(scene.pool(), &rejected).await.unwrap().len(), 1);
    assert_eq!(scene.effects(1).await, ["good"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_message_that_an_older_worker_parked_does_not_block_its_unit() {
    let scene = limited(4).await;
    for id in ["down", "second"] {
        scene.publish(id, "a");
    }
    spend_deliveries(&scene, 3).await;
    let first = Running::start(scene.worker().consume_from::<patient>(scene.queue.source()));
    until(async || scene.queue.is_empty()).await;
    first.stop().await.unwrap();
    scene.execute("UPDATE handstamp.dead_letters SET reason = 'rejected', replay_at = NULL WHERE id = (SELECT min(id) FROM handstamp.dead_letters)").await;
    scene.publish("third", "a");
    let second = Running::start(scene.worker().consume_from::<patient>(scene.queue.source()));
    assert_eq!(scene.effects(2).await, ["second", "third"]);
    second.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_waits_after_others_died_too_soon_to_save_their_messages() {
    let scene = limited(10).await;
    let start = || Running::start(scene.worker().consume_from::<patient>(scene.queue.source()));
    let starts = async || {
        sqlx::query_scalar::<_, i32>("SELECT starts FROM handstamp.queues").fetch_one(scene.pool()).await.ok()
    };
    let first = start();
    until(async || starts().await.is_some()).await;
    first.stop().await.unwrap();
    scene.execute("UPDATE handstamp.queues SET starts = 20").await;
    scene.publish("good", "a");
    let waiting = start();
    tokio::time::sleep(Duration::from_secs(2)).await;
    waiting.stop().await.unwrap();
    assert_eq!((scene.queue.len(), starts().await), (1, Some(20)));
    scene.execute("UPDATE handstamp.queues SET starts = 1").await;
    let last = start();
    assert_eq!(scene.effects(1).await, ["good"]);
    last.stop().await.unwrap();
    assert_eq!(starts().await, Some(0));
}

#[tokio::test]
async fn only_received_messages_end_a_restart_loop() {
    let scene = limited(10).await;
    let start = || Running::start(scene.worker().consume_from::<patient>(scene.queue.source()));
    let starts = async || {
        sqlx::query_scalar::<_, i32>("SELECT starts FROM handstamp.queues").fetch_one(scene.pool()).await.ok()
    };
    let first = start();
    until(async || starts().await.is_some()).await;
    first.stop().await.unwrap();
    scene.execute("UPDATE handstamp.queues SET starts = 1").await;
    let idle = start();
    until(async || starts().await == Some(2)).await;
    until(async || starts().await < Some(2)).await;
    assert_eq!(starts().await, Some(1));
    scene.publish("late", "a");
    assert_eq!(scene.effects(1).await, ["late"]);
    until(async || starts().await == Some(0)).await;
    idle.stop().await.unwrap();
}
