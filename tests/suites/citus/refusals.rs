//! Setups that workers, `apply` and `doctor` refuse.

use handstamp::{FailureKind, Kafka, Worker, WorkerError, apply, idempotent};
use handstamp_tests::{Running, TestTopic, kafka_brokers, unique};
use sqlx::{PgConnection, PgPool};

use crate::fixture::{
    BY_KEY, CONSUMER, CitusFixture, LOCAL, citus_finding, cli, credit, message, start_worker,
};

#[idempotent(consumer = "dated", key = uuid(header("event_id")), retention = "8 days", inbox = by_day)]
async fn dated(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

async fn assert_stops(mut worker: Running, subject: &str) {
    let ended = worker.ended().await;
    std::assert_matches!(&ended, Err(WorkerError::Configuration(text)) if text.contains(subject));
}

/// Asserts that a worker and `doctor` give this reason. Returns the error of `apply`.
async fn refused(url: &str, subject: &str) -> String {
    let pool = PgPool::connect(url).await.expect("the coordinator answers");
    assert_stops(start_worker(&pool, &TestTopic::create(1).await), subject).await;
    let finding = citus_finding(url).await;
    assert!(finding["severity"] == "danger" && finding["subject"].to_string().contains(subject), "{finding}");
    let failure = apply::<credit>(&pool, &message("refused")).await.expect_err("`apply` refuses");
    pool.close().await;
    failure.to_string()
}

#[tokio::test]
async fn unsafe_layouts_are_refused() {
    for (layout, subject) in [
        ("SELECT 1", "is not in Citus's metadata"),
        ("SELECT create_distributed_table('citus_suite.inbox', 'consumer')", "not distributed by `key`"),
        ("SELECT create_distributed_table('citus_suite.inbox', 'key', shard_count => 1)", "several"),
        ("SELECT create_reference_table('citus_suite.inbox')", "not distributed by `key`"),
        ("SELECT create_reference_table('citus_suite.relay_leases')", "manages citus_suite.relay_leases"),
    ] {
        let fixture = CitusFixture::new(layout).await;
        let failure = refused(&fixture.url, subject).await;
        assert!(failure.contains(subject), "{layout}: {failure}");
        assert_eq!(fixture.effects().await, 0, "{layout}");
        fixture.finish().await;
    }
}

#[tokio::test]
async fn a_distributed_schema_is_refused() {
    let fixture = CitusFixture::new("SELECT citus_schema_distribute('citus_suite')").await;
    let failure = refused(&fixture.url, "distributes the schema").await;
    assert!(
        failure.contains("`handstamp doctor`") || failure.contains("distributes the schema"),
        "{failure}"
    );
    fixture.finish().await;
}

#[tokio::test]
async fn unsafe_settings_are_refused_for_a_registered_consumer() {
    let fixture = CitusFixture::new(BY_KEY).await;
    apply::<credit>(&fixture.pool, &message("first")).await.unwrap();
    let separator = if fixture.url.contains('?') { '&' } else { '?' };
    for (name, value) in
        [("citus.propagate_set_commands", "local"), ("citus.task_assignment_policy", "round-robin")]
    {
        let failure =
            refused(&format!("{}{separator}options=-c%20{name}%3D{value}", fixture.url), name).await;
        assert!(failure.contains(name), "{failure}");
    }
    assert_eq!((fixture.effects().await, fixture.keys().await), (1, 1));
    fixture.finish().await;
}

#[tokio::test]
async fn daily_tables_are_refused() {
    const SUBJECT: &str = "`inbox = by_day` does not work on Citus";
    for layout in [LOCAL, BY_KEY] {
        let (fixture, topic) = (CitusFixture::new(layout).await, TestTopic::create(1).await);
        let builder = Worker::builder(fixture.pool.clone()).kafka(Kafka::new(kafka_brokers()));
        let worker = Running::start(builder.group_prefix(unique("group")).consume::<dated>(topic.name()));
        assert_stops(worker, SUBJECT).await;
        let failure =
            apply::<dated>(&fixture.pool, &message(&uuid::Uuid::now_v7().to_string())).await.unwrap_err();
        assert!(
            failure.kind() == FailureKind::Configuration && failure.to_string().contains(SUBJECT),
            "{failure}"
        );

        apply::<credit>(&fixture.pool, &message("a")).await.unwrap();
        let moved = cli(&fixture.url, &["consumers", "move", CONSUMER, "--by-day"]).await;
        assert!(String::from_utf8_lossy(&moved.stderr).contains(SUBJECT), "{moved:?}");
        fixture
            .execute("UPDATE citus_suite.consumers SET key_definition = key_definition || ', by day'")
            .await;
        assert_eq!(citus_finding(&fixture.url).await["subject"], SUBJECT);
        fixture.finish().await;
    }
}
