//! Configurations that a worker rejects at startup, and its error messages.

use std::future::pending;
use std::str::FromStr;
use std::time::Duration;

use handstamp::{EventId, Kafka, Notice, Worker, WorkerBuilder, idempotent};
use handstamp_tests::{Logs, Running, TestDatabase, TestTopic, kafka_brokers, unique};
use rdkafka::mocking::MockCluster;
use rdkafka::types::RDKafkaRespErr;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgConnection, Postgres};
use tokio::time::{Instant, sleep, timeout};

use crate::credit::{credit, write_effect};
use crate::fixture::{SOON, WorkerFixture, event};

/// Another handler that says it is `credits`.
#[idempotent(consumer = "credits", key = header("event_id"))]
async fn impostor(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &event, 1).await
}

/// What the worker says instead of starting.
async fn refusal<S: Send + 'static>(worker: WorkerBuilder<Postgres, S>) -> String {
    let run = worker.with_graceful_shutdown(pending()).run();
    let refused = timeout(Duration::from_secs(30), run).await.expect("it does not start");
    refused.expect_err("it does not start").to_string()
}

#[tokio::test]
async fn a_worker_without_a_source_says_which_call_is_missing() {
    let fixture = WorkerFixture::new(1).await;
    let worker = Worker::builder(fixture.database.pool().clone()).consume::<credit>(fixture.topic.name());
    assert_eq!(refusal(worker).await, "the worker has no source: call `.kafka(Kafka::from_env()?)`");
}

#[tokio::test]
async fn c17_a_pattern_without_its_caret_is_refused_with_the_corrected_one() {
    let fixture = WorkerFixture::new(1).await;
    let text = refusal(fixture.worker().consume::<credit>(r"orders\..*")).await;
    assert!(text.contains(r"write `^orders\..*`") && text.contains("credit"), "{text}");
    let text = refusal(fixture.worker().consume::<credit>("^(")).await;
    assert!(text.contains("`^(` is not a valid topic pattern"), "{text}");
}

/// Starts behind what is there.
#[idempotent(consumer = "latest", key = header("event_id"), start_at = latest)]
async fn latest(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &event, 1).await
}

#[tokio::test]
async fn a_pattern_with_start_at_latest_is_refused() {
    let fixture = WorkerFixture::new(1).await;
    let text = refusal(fixture.worker().consume::<latest>("^orders")).await;
    assert!(text.contains("remove `start_at`, or name the topics"), "{text}");
}

#[tokio::test]
async fn a_worker_without_handlers_says_which_call_is_missing() {
    let fixture = WorkerFixture::new(1).await;
    let refusal = refusal(fixture.worker()).await;
    assert_eq!(refusal, "the worker has no handler: call `consume`, `consume_from` or `consume_enqueued`");
}

#[tokio::test]
async fn an_unreachable_broker_is_named() {
    let fixture = WorkerFixture::new(1).await;
    let worker = fixture.worker().kafka(Kafka::new("127.0.0.1:1")).consume::<credit>(fixture.topic.name());
    let refusal = refusal(worker).await;
    assert!(refusal.contains("no broker answered at 127.0.0.1:1 within 10 s"), "{refusal}");
    assert!(refusal.contains("Connection refused") && refusal.contains("check the address"), "{refusal}");
}

#[tokio::test]
async fn an_unreachable_database_is_named_with_the_cause() {
    let options = PgConnectOptions::from_str("postgres://postgres@127.0.0.1:1/wallet").expect("a URL");
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_secs(1)).connect_lazy_with(options);
    let worker = Worker::builder(pool).kafka(Kafka::new(kafka_brokers())).consume::<credit>("deposits");
    let refusal = refusal(worker).await;
    assert!(refusal.contains("the database is not ready: cannot connect to 127.0.0.1:1: "), "{refusal}");
    assert!(refusal.contains("Connection refused"), "{refusal}");
    assert!(refusal.contains("check the address"), "{refusal}");
}

#[tokio::test]
async fn a_database_without_the_inbox_says_how_to_migrate() {
    let database = TestDatabase::new().await;
    let worker = Worker::builder(database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
    let refusal = refusal(worker.consume::<credit>("deposits")).await;
    assert!(refusal.starts_with("the inbox tables are at version 0 and this program needs "), "{refusal}");
    let advice =
        ": run `handstamp migrate` (or call `handstamp::migrate(&pool)`) with a role that may create tables";
    assert!(refusal.ends_with(advice), "{refusal}");
}

#[tokio::test]
async fn a_missing_topic_is_named() {
    let fixture = WorkerFixture::new(1).await;
    let missing = unique("missing");
    let started = Instant::now();
    let refusal = refusal(fixture.worker().consume::<credit>(&*missing)).await;
    assert!(started.elapsed() >= Duration::from_secs(3), "the worker did not wait for the topic");
    assert!(refusal.contains(&format!("topic `{missing}` does not exist")), "{refusal}");
    assert!(refusal.contains("create it first"), "{refusal}");
}

/// A broker that has just started knows no topic. A real one may take longer to create it than the worker waits.
#[tokio::test]
async fn startup_waits_briefly_for_a_missing_topic() {
    let (fixture, cluster) = (WorkerFixture::new(1).await, MockCluster::new(1).unwrap());
    cluster.create_topic("events", 1, 1).unwrap();
    TestTopic::named(&cluster.bootstrap_servers(), "events").produce(event("evt-1")).await;
    cluster.topic_error("events", RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART).unwrap();
    let kafka = Kafka::new(cluster.bootstrap_servers());
    let mut worker = Running::start(fixture.worker().kafka(kafka).consume::<credit>("events"));
    sleep(Duration::from_secs(1)).await;
    cluster.topic_error("events", RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR).unwrap();
    worker.until_done(1).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.effects().await, ["evt-1"]);
}

#[tokio::test]
async fn auto_commit_cannot_be_switched_on() {
    let fixture = WorkerFixture::new(1).await;
    let kafka = fixture.kafka().property("enable.auto.commit", "true");
    let refusal = refusal(fixture.worker().kafka(kafka).consume::<credit>(fixture.topic.name())).await;
    assert!(refusal.contains("`enable.auto.commit` cannot be set"), "{refusal}");
    assert!(refusal.contains("the worker commits offsets after the database"), "{refusal}");
}

#[tokio::test]
async fn an_unknown_property_is_named() {
    let fixture = WorkerFixture::new(1).await;
    let kafka = fixture.kafka().property("fetch.wait.max.msec", "10");
    let refusal = refusal(fixture.worker().kafka(kafka).consume::<credit>(fixture.topic.name())).await;
    assert!(refusal.contains("librdkafka refused the configuration"), "{refusal}");
    assert!(refusal.contains("fetch.wait.max.msec"), "{refusal}");
}

#[tokio::test]
async fn a_pool_that_is_too_small_says_how_large_it_must_be() {
    let fixture = WorkerFixture::new(1).await;
    let pool = PgPoolOptions::new().max_connections(2).connect_lazy_with(fixture.database.options());
    let worker = Worker::builder(pool).kafka(fixture.kafka()).consume::<credit>(fixture.topic.name());
    let refusal = refusal(worker).await;
    assert!(refusal.contains("the pool has 2 connections"), "{refusal}");
    assert!(refusal.contains("needs at least 3"), "{refusal}");
    assert!(refusal.contains("raise `max_connections`"), "{refusal}");
}

#[tokio::test]
async fn c23_two_handlers_of_one_name_in_one_worker_are_both_named() {
    let fixture = WorkerFixture::new(1).await;
    let worker =
        fixture.worker().consume::<credit>(fixture.topic.name()).consume::<impostor>(fixture.topic.name());
    let refusal = refusal(worker).await;
    assert!(refusal.contains("`worker::credit::credit` and `worker::refusals::impostor`"), "{refusal}");
    assert!(refusal.contains("both set consumer = \"credits\""), "{refusal}");
    assert!(refusal.contains("give one of them another name"), "{refusal}");
}

#[tokio::test]
async fn c23_a_name_conflict_is_refused_with_both_owners() {
    let fixture = WorkerFixture::new(1).await;
    let mut owner = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    owner.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    let other = fixture.worker().group_prefix(unique("group")).consume::<impostor>(fixture.topic.name());
    let refusal = refusal(other).await;
    owner.stop().await.expect("a clean stop");
    assert!(refusal.contains("worker::credit::credit"), "{refusal}");
    assert!(refusal.contains("worker::refusals::impostor"), "{refusal}");
    assert!(refusal.contains("handstamp consumers release credits"), "{refusal}");
}

#[tokio::test]
async fn a_handler_given_one_topic_twice_is_refused() {
    let fixture = WorkerFixture::new(1).await;
    let worker =
        fixture.worker().consume::<credit>(fixture.topic.name()).consume::<credit>(fixture.topic.name());
    let refusal = refusal(worker).await;
    assert!(refusal.contains(&format!("subscribes to topic `{}` twice", fixture.topic.name())), "{refusal}");
}

#[tokio::test]
async fn the_startup_log_is_a_short_summary() {
    let logs = Logs::capture();
    let fixture = WorkerFixture::new(1).await;
    let worker = fixture.worker().copy_dead_letters().consume::<credit>(fixture.topic.name());
    let mut worker = Running::start(worker);
    worker.next(SOON, |notice| matches!(notice, Notice::PartitionStarted { .. })).await;
    worker.stop().await.expect("a clean stop");
    // A busy machine adds lines: sqlx's about slow statements, and the worker's about a slow group.
    let mut lines = logs.with("");
    lines.retain(|line| !line.contains(" sqlx::") && !line.contains("no partitions"));
    let start: Vec<_> = lines.iter().take_while(|line| !line.contains("reading")).collect();
    let printed = |fact: &str| start.iter().any(|line| line.contains(fact));
    for fact in [
        "consumer credits",
        fixture.topic.name(),
        "worker::credit::credit",
        &fixture.group,
        r#"key = header("event_id"), attempts = 3, retry_for = off, breaker = off;"#,
        "<topic>.dlq",
    ] {
        assert!(printed(fact), "nothing says {fact}: {start:#?}");
    }
    assert!(!printed("on error:"), "the defaults are left out: {start:#?}");
    assert!(start.iter().filter(|line| line.contains(" INFO handstamp")).count() <= 2, "{start:#?}");
    // This leaves room for warnings from background tasks, which race with the first partition.
    assert!(start.len() <= 6, "{start:#?}");
}
