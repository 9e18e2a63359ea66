//! Topics that are read because they match a pattern (C17).

use anyhow::ensure;
use handstamp::{EventId, Kafka, Problem, Warning, idempotent};
use handstamp_tests::{Record, Running, TestTopic, eventually, kafka_brokers, unique};
use sqlx::PgConnection;

use crate::credit::{credit, write_effect};
use crate::fixture::{SOON, WorkerFixture, event};
use crate::stored::{charge, order};

#[idempotent(consumer = "week-old", key = header("event_id"), retention = "8 days", on_late = apply)]
async fn for_a_week(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &event, 1).await
}

async fn topic(name: &str) -> TestTopic {
    let topic = TestTopic::named(&kafka_brokers(), name);
    topic.make(1).await;
    topic
}

/// New topics are found within a second.
fn kafka(fixture: &WorkerFixture) -> Kafka {
    fixture.kafka().property("topic.metadata.refresh.interval.ms", "1000")
}

async fn applied(fixture: &WorkerFixture, expected: &[&str]) {
    eventually(SOON, async || {
        let mut effects = fixture.effects().await;
        effects.sort();
        ensure!(effects == expected, "{effects:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn c17_a_pattern_reads_new_topics_but_not_dlq_topics() {
    let fixture = WorkerFixture::new(1).await;
    let orders = unique("orders");
    let (eu, us) = (topic(&format!("{orders}.eu")).await, topic(&format!("{orders}.us")).await);
    let (letters, old) = (topic(&format!("{orders}.eu.dlq")).await, topic(&format!("{orders}-old")).await);
    eu.produce_all([Record::new("no key"), event("eu")]).await;
    us.produce(event("us")).await;
    old.produce(event("old")).await;
    let pattern = format!(r"^{orders}\..*");
    let worker = fixture.worker().kafka(kafka(&fixture)).copy_dead_letters().consume::<credit>(pattern);
    let worker = Running::start(worker);
    applied(&fixture, &["eu", "us"]).await;
    eventually(SOON, async || {
        ensure!(letters.end_offset(0).await == 1, "its dead letter is not copied");
        Ok(())
    })
    .await;
    topic(&format!("{orders}.uk")).await.produce(event("uk")).await;
    applied(&fixture, &["eu", "uk", "us"]).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!((letters.end_offset(0).await, fixture.dead_letters().await.len()), (1, 1));
}

#[tokio::test]
async fn c17_an_unmatched_pattern_is_ready_until_it_has_read_a_topic() {
    let fixture = WorkerFixture::new(1).await;
    let orders = unique("orders");
    let worker = fixture.worker().kafka(kafka(&fixture)).consume::<credit>(format!("^{orders}"));
    let health = worker.health();
    let worker = Running::start(worker);
    eventually(SOON, async || {
        let report = health.report();
        ensure!(
            report.ready && matches!(report.warnings[..], [Warning::UnmatchedPattern { .. }]),
            "{report:?}"
        );
        Ok(())
    })
    .await;
    let first = topic(&orders).await;
    first.produce(event("first")).await;
    applied(&fixture, &["first"]).await;
    assert_eq!(health.report().warnings, []);
    worker.stop().await.expect("a clean stop");

    // Credentials that may not describe the topics would see the same.
    first.delete().await;
    let worker = fixture.worker().kafka(kafka(&fixture)).consume::<credit>(format!("^{orders}"));
    let (health, worker) = (worker.health(), Running::start(worker));
    eventually(SOON, async || {
        let problems = health.report().problems;
        ensure!(matches!(problems[..], [Problem::NoAssignment { .. }]), "{problems:?}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
}

/// Two patterns match what is made, and nobody who makes a topic may stop others from being read.
#[tokio::test]
async fn c17_a_topic_is_skipped_while_its_retention_is_too_long() {
    let fixture = WorkerFixture::new(1).await;
    let orders = unique("orders");
    let eu = topic(&format!("{orders}.eu")).await;
    let worker = || {
        let worker = fixture.worker().kafka(kafka(&fixture)).consume::<for_a_week>(format!("^{orders}"));
        worker.consume::<for_a_week>(format!(r"^{orders}\."))
    };
    let first = worker();
    let health = first.health();
    let first = Running::start(first);
    eu.produce(event("eu-1")).await;
    applied(&fixture, &["eu-1"]).await;

    let us = topic(&format!("{orders}.us")).await;
    us.configure("retention.ms", "864000000").await;
    us.produce(event("us")).await;
    eventually(SOON, async || {
        let problems = health.report().problems;
        let [Problem::TopicRefused { topic, reason, .. }] = &problems[..] else {
            anyhow::bail!("{problems:?}");
        };
        ensure!(**topic == *us.name() && reason.contains("retention = \"10 days\""), "{reason}");
        Ok(())
    })
    .await;
    eu.produce(event("eu-2")).await;
    applied(&fixture, &["eu-1", "eu-2"]).await;
    first.stop().await.expect("a clean stop");

    let second = Running::start(worker());
    eu.produce(event("eu-3")).await;
    applied(&fixture, &["eu-1", "eu-2", "eu-3"]).await;
    us.configure("retention.ms", "86400000").await;
    applied(&fixture, &["eu-1", "eu-2", "eu-3", "us"]).await;
    second.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn enqueued_messages_run_while_no_topic_matches() {
    let fixture = WorkerFixture::new(1).await;
    let registered = fixture.worker().consume::<order>(fixture.topic.name()).consume_enqueued::<charge>();
    let registered = Running::start(registered);
    eventually(SOON, async || {
        let consumers = handstamp_inbox::consumers::list(fixture.database.pool()).await?;
        ensure!(consumers.len() == 2, "{consumers:?}");
        Ok(())
    })
    .await;
    registered.stop().await.expect("a clean stop");
    fixture.topic.produce(event("evt-1")).await;
    let mut worker = Running::start(fixture.worker().consume::<order>(fixture.topic.name()));
    worker.until_done(1).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, [""; 0]);

    let nothing = format!("^{}", unique("nothing"));
    let worker =
        fixture.worker().kafka(kafka(&fixture)).consume::<credit>(nothing).consume_enqueued::<charge>();
    let worker = Running::start(worker);
    applied(&fixture, &["evt-1, part 0", "evt-1, part 1"]).await;
    worker.stop().await.expect("a clean stop");
}
