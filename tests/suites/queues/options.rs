//! The handler's options on a queue, with PostgreSQL.

use std::time::Duration;

use handstamp::source::Terms;
use handstamp::testing::MemoryQueue;
use handstamp::{Disposition, EventId, Kafka, Message, Notice, Position, Problem, WorkerError};
use handstamp_ops::Intervals;
use handstamp_tests::{Record, Running, TestTopic, kafka_brokers, unique};
use sqlx::PgConnection;

use crate::fixture::{QueueFixture, SOON, handler, until};

handler!(plain, key = header("event_id"));
handler!(by_id, key = message_id);
handler!(by_position, key = position);
handler!(stored, key = header("event_id"), mode = stored, workers = 4, attempts = 1, retry_for = off);
handler!(upserts, key = header("event_id"), mode = upsert("the row is replaced whole"));
handler!(stops, key = header("event_id"), on_failure = stop);
handler!(patient, key = header("event_id"), timeout = "50 minutes");
handler!(latest, key = header("event_id"), start_at = latest);
handler!(expires, key = header("event_id"), retention = "2 days", on_late = apply, on_failure = block);
handler!(sequenced, key = header("event_id"), sequence(header("version"), per = message_key));

#[handstamp::idempotent(consumer = "events", key = header("event_id"))]
async fn positioned(_: Vec<(EventId, Position)>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn an_event_on_kafka_and_on_a_queue_applies_once() {
    let (fixture, topic) = (QueueFixture::new().await, TestTopic::create(2).await);
    topic.produce_all((0..200).map(|number| Record::new("{}").header("event_id", number.to_string()))).await;
    (100..300).for_each(|number| fixture.publish(&number.to_string(), "key"));
    let kafka = fixture
        .worker()
        .kafka(Kafka::new(kafka_brokers()))
        .group_prefix(unique("group"))
        .consume::<plain>(topic.name());
    let mut worker = Running::start(kafka.consume_from::<plain>(fixture.queue.source()));
    worker.until_done(200).await;
    assert_eq!((fixture.effects(300).await.len(), fixture.dead_letters().await.len()), (300, 0));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_dead_letter_keeps_its_source_and_message_id() {
    let fixture = QueueFixture::new().await;
    for id in ["bad-1", "good", "good"] {
        fixture.queue.publish(&Message::builder().id(id).payload("{}").build());
    }
    let worker = Running::start(fixture.worker().consume_from::<by_id>(fixture.queue.source()));
    assert_eq!(fixture.effects(1).await, ["good"]);
    assert_eq!(fixture.dead_letters().await[0].source.as_deref(), Some("memory:events"));
    fixture.fix_and_replay().await;
    assert_eq!(fixture.effects(2).await, ["good", "bad-1"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn equal_messages_without_a_key_get_a_dead_letter_each() {
    let fixture = QueueFixture::new().await;
    (0..2).for_each(|_| fixture.queue.publish(&Message::builder().payload("{}").build()));
    let worker = Running::start(fixture.worker().consume_from::<plain>(fixture.queue.source()));
    assert_eq!((fixture.effects(0).await.len(), fixture.dead_letters().await.len()), (0, 2));
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn stored_messages_are_found_behind_many_blocked_ones() {
    let fixture = QueueFixture::new().await;
    fixture.publish("down", "blocked");
    (0..1_200).for_each(|number| fixture.publish(&format!("{number:04}"), "blocked"));
    let worker = Running::start(fixture.worker().consume_from::<stored>(fixture.queue.source()));
    until(async || fixture.queue.is_empty()).await;
    fixture.publish("other", "free");
    assert_eq!(fixture.effects(1).await, ["other"]);
    until(async || fixture.dead_letters().await.len() == 1).await;
    fixture.fix_and_replay().await;
    let effects = fixture.effects(1_202).await;
    assert!(effects[1] == "down" && effects[2..].is_sorted() && effects.len() == 1_202);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn removing_mode_stored_keeps_the_order() {
    let fixture = QueueFixture::new().await;
    fixture.publish("down", "key");
    fixture.publish("second", "key");
    let worker = Running::start(fixture.worker().consume_from::<stored>(fixture.queue.source()));
    until(async || fixture.queue.is_empty() && fixture.dead_letters().await.len() == 1).await;
    worker.stop().await.unwrap();
    fixture.publish("third", "key");
    let builder = fixture.worker().consume_from::<plain>(fixture.queue.source());
    let (health, worker) = (builder.health(), Running::start(builder));
    until(async || matches!(health.report().problems[..], [Problem::Source { .. }])).await;
    fixture.fix_and_replay().await;
    assert_eq!(fixture.effects(3).await, ["down", "second", "third"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn early_versions_wait_for_their_predecessors() {
    let fixture = QueueFixture::new().await;
    for version in ["3", "2", "4", "1"] {
        fixture.queue.publish(
            &Message::builder().header("event_id", version).header("version", version).key("a").build(),
        );
    }
    let worker = Running::start(fixture.worker().consume_from::<sequenced>(fixture.queue.source()));
    assert_eq!(fixture.effects(4).await, ["1", "2", "3", "4"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn the_circuit_breaker_pauses_and_replays_what_it_parked() {
    let fixture = QueueFixture::new().await;
    fixture.publish("down", "key");
    let builder = fixture.worker().consume_from::<plain>(fixture.queue.source());
    let (health, worker) = (builder.health(), Running::start(builder));
    until(async || !fixture.dead_letters().await.is_empty()).await;
    (1..50).for_each(|number| fixture.publish(&format!("down-{number}"), &number.to_string()));
    until(async || health.report().problems.contains(&Problem::CircuitOpen { consumer: "events" })).await;
    assert!(fixture.dead_letters().await.len() <= 2);
    fixture.execute("INSERT INTO fixed DEFAULT VALUES").await;
    assert_eq!(fixture.effects(50).await.len(), 50);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn the_circuit_breaker_replays_messages_without_a_stored_key() {
    let fixture = QueueFixture::new().await;
    (0..50).for_each(|number| fixture.publish(&format!("down-{number}"), &number.to_string()));
    let builder = fixture.worker().consume_from::<upserts>(fixture.queue.source());
    let (health, worker) = (builder.health(), Running::start(builder));
    until(async || health.report().problems == [Problem::CircuitOpen { consumer: "events" }]).await;
    fixture.execute("INSERT INTO fixed DEFAULT VALUES").await;
    assert_eq!(fixture.effects(50).await.len(), 50);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn on_failure_stop_leaves_the_message_in_the_queue() {
    let fixture = QueueFixture::new().await;
    for id in ["first", "bad", "last"] {
        fixture.publish(id, "key");
    }
    let error = Running::start(fixture.worker().consume_from::<stops>(fixture.queue.source()))
        .ended()
        .await
        .unwrap_err();
    std::assert_matches!(&error, WorkerError::MessageFailed { error, .. } if error == "a bad event", "{error}");
    assert_eq!(fixture.queue.len(), 2);
}

#[tokio::test]
async fn a_connection_lost_at_commit_is_not_acknowledged() {
    let fixture = QueueFixture::new().await;
    fixture.execute(
        "CREATE SEQUENCE commits;
         CREATE FUNCTION cut() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF nextval('commits') = 1 THEN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(5); END IF;
             RETURN NULL;
         END $$;
         CREATE CONSTRAINT TRIGGER cut AFTER INSERT ON effects INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION cut()",
    ).await;
    fixture.publish("event", "key");
    let mut worker = Running::start(fixture.worker().consume_from::<plain>(fixture.queue.source()));
    worker.next(SOON, |notice| matches!(notice, Notice::QueueFailed { .. })).await;
    assert_eq!(fixture.effects(1).await, ["event"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn keys_are_pruned_only_once_the_queue_has_caught_up() {
    let fixture = QueueFixture::new().await;
    fixture.publish("old", "key");
    let short = Duration::from_millis(100);
    let builder = fixture.worker().sweep_every(short).consume_from::<expires>(fixture.queue.source());
    let mut worker = Running::with_intervals(builder, Intervals { catch_up: short, ..Intervals::default() });
    worker
        .next(SOON, |notice| matches!(notice, Notice::QueueDone { disposition: Disposition::Applied, .. }))
        .await;
    fixture.execute(
        "INSERT INTO handstamp.queues SELECT consumer, 'memory:behind', 0, 0, seen_at - 2 * 86400, NULL, '[]' FROM handstamp.queues",
    ).await;
    let is_behind = |notice: &Notice| matches!(notice, Notice::Swept { held_back_by: Some((name, _)), .. } if &**name == "memory:behind");
    worker.next(SOON, is_behind).await;
    fixture.execute("UPDATE handstamp.inbox SET at = at - 3 * 86400").await;
    for _ in 0..2 {
        std::assert_matches!(worker.next(SOON, is_behind).await, Notice::Swept { deleted: 0, .. });
    }
    fixture.execute("DELETE FROM handstamp.queues WHERE source = 'memory:behind'").await;
    worker.next(SOON, |notice| matches!(notice, Notice::Swept { deleted: 1, .. })).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn health_names_a_queue_that_was_deleted() {
    let fixture = QueueFixture::new().await;
    let builder = fixture.worker().consume_from::<plain>(fixture.queue.source());
    let (health, worker) = (builder.health(), Running::start(builder));
    until(async || health.is_ready()).await;
    fixture.queue.delete();
    until(async || !health.is_ready()).await;
    assert!(health.report().problems[0].to_string().contains("memory:events: the queue does not exist"));
    fixture.queue.create();
    fixture.publish("event", "key");
    until(async || health.is_ready()).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn options_that_a_source_cannot_honour_fail_at_startup() {
    let (fixture, mut terms) = (QueueFixture::new().await, Terms::default());
    (terms.window, terms.max_hold) = (Some(Duration::from_hours(96)), Some(Duration::from_hours(1)));
    let queue = MemoryQueue::with_terms("events", terms);
    for (builder, reason) in [
        (fixture.worker().consume_from::<by_position>(queue.source()), "`key = position`"),
        (fixture.worker().consume_from::<positioned>(queue.source()), "a `Position` argument"),
        (fixture.worker().consume_from::<latest>(queue.source()), "`start_at = latest`"),
        (fixture.worker().consume_from::<expires>(queue.source()), "retention = \"4 days\""),
        (fixture.worker().consume_from::<patient>(queue.source()), "`timeout` exceeds three quarters"),
        (fixture.worker().consume_from::<stops>(crate::limited(20).source()), "after 20 deliveries"),
        (fixture.worker().consume_from::<plain>(queue.source()).copy_dead_letters(), "only Kafka records"),
        (fixture.worker().kafka(Kafka::new(kafka_brokers())).consume::<by_id>("topic"), "`key = message_id`"),
    ] {
        let error = Running::start(builder).ended().await.unwrap_err();
        assert!(
            matches!(&error, WorkerError::Configuration(text) if text.contains(reason)),
            "{reason}: {error}"
        );
    }
}

#[handstamp::idempotent(consumer = "audit", key = header("event_id"))]
async fn audit(_: EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn handlers_share_a_queue_only_in_different_groups() {
    let fixture = QueueFixture::new().await;
    let mut terms = Terms::default();
    terms.group = Some("audit".into());
    let grouped = MemoryQueue::with_terms("events", terms);
    let first = || fixture.worker().consume_from::<plain>(fixture.queue.source());
    for (builder, reason) in [
        (first().consume_from::<audit>(fixture.queue.source()), "both read memory:events"),
        (first().consume_from::<plain>(grouped.source()), "reads memory:events twice"),
    ] {
        let error = Running::start(builder).ended().await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    fixture.publish("event", "key");
    let worker = Running::start(first().consume_from::<audit>(grouped.source()));
    assert_eq!(fixture.effects(1).await, ["event"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn message_id_cannot_be_the_key_of_two_streams() {
    let (fixture, mut terms) = (QueueFixture::new().await, Terms::default());
    terms.group = Some("events".into());
    let [east, west] = ["east", "west"].map(|name| MemoryQueue::with_terms(name, terms.clone()));
    let both = fixture.worker().consume_from::<by_id>(east.source()).consume_from::<by_id>(west.source());
    let error = Running::start(both).ended().await.unwrap_err().to_string();
    assert!(error.contains("`key = message_id`"), "{error}");

    fixture.publish("event", "key");
    let one = fixture.worker().consume_from::<by_id>(east.source());
    let worker = Running::start(one.consume_from::<by_id>(fixture.queue.source()));
    assert_eq!(fixture.effects(1).await.len(), 1);
    worker.stop().await.unwrap();
}
