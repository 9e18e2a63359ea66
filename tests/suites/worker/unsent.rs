//! Events that SQL publishes while no worker has an outbox.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Job, Kafka, Outbox, Warning, Worker, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{Logs, Running, TestDatabase, TestTopic, eventually, kafka_brokers, reached, unique};
use sqlx::{AssertSqlSafe, PgConnection, PgPool};

use crate::command::{cli, findings};
use crate::fixture::SOON;

#[idempotent(consumer = "unsent", key = header("event_id"))]
async fn job(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

fn watchful() -> Intervals {
    Intervals { catch_up: Duration::from_millis(200), ..Intervals::default() }
}

async fn execute(pool: &PgPool, script: String) {
    sqlx::raw_sql(AssertSqlSafe(script)).execute(pool).await.expect("the script runs");
}

#[tokio::test]
async fn events_from_sql_are_reported_until_either_remedy_sends_them() {
    let (logs, database, topic) =
        (Logs::capture(), TestDatabase::with_inbox().await, TestTopic::create(1).await);
    let with_kafka = || Worker::builder(database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
    let builder = with_kafka().consume_enqueued::<job>();
    let (health, worker) = (builder.health(), Running::with_intervals(builder, watchful()));
    let until_warned = async |expected: &[Warning]| {
        eventually(SOON, async || {
            let report = health.report();
            ensure!(report.ready && report.warnings == expected && report.outbox.is_none(), "{report:?}");
            Ok(())
        })
        .await;
    };
    let publish = format!(
        "SELECT handstamp.publish('{}', '1'); UPDATE handstamp.outbox SET written_at = now() - interval '1 hour'",
        topic.name()
    );
    let delayed = [Warning::OutboxDelayed { destination: "kafka".into(), events: 1 }];
    execute(database.pool(), publish.clone()).await;
    until_warned(&delayed).await;
    logs.wait_for("for `kafka` are delayed").await;
    let found = findings(&database, "outbox").await;
    assert!(found.contains("`handstamp relay`") && found.contains("`.outbox()`"), "{found}");
    assert!(cli(&database, &["relay", "--once"]).await.status.success());
    until_warned(&[]).await;

    execute(database.pool(), publish).await;
    until_warned(&delayed).await;
    let mut relay = with_kafka();
    let _outbox = relay.outbox();
    let relay = Running::start(relay);
    until_warned(&[]).await;
    assert!(topic.end_offset(0).await >= 2);
    relay.stop().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_without_an_outbox_needs_no_privilege_on_it() {
    let (logs, database, role) = (Logs::capture(), TestDatabase::new().await, unique("app"));
    let pool = database.pool();
    execute(pool, format!("CREATE ROLE {role} LOGIN")).await;
    execute(pool, handstamp::migration_sql::<sqlx::Postgres>(&role, 0)).await;
    execute(pool, format!("REVOKE ALL ON handstamp.outbox, handstamp.sink_outbox FROM {role}")).await;
    let app = PgPool::connect_lazy_with(database.options().username(&role));
    let builder = Worker::builder(app.clone()).consume_enqueued::<job>();
    let (health, worker) = (builder.health(), Running::with_intervals(builder, watchful()));
    logs.wait_for("its role cannot read the outbox").await;
    Outbox::without_relay()
        .submit(&mut *pool.acquire().await.unwrap(), Job::untyped("unsent", &()))
        .await
        .unwrap();
    eventually(SOON, async || {
        let report = health.report();
        ensure!(report.ready && report.warnings.is_empty(), "{report:?}");
        reached(sqlx::query("TABLE handstamp.inbox").fetch_all(pool).await?.len(), 1)
    })
    .await;
    worker.stop().await.unwrap();
    app.close().await;
    execute(pool, format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
    assert_eq!(logs.with("counting outbox events failed"), Vec::<String>::new());
}
