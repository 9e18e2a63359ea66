//! Partitions that another program has taken by joining the same Kafka group.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Health, Kafka, Warning, Worker, WorkerBuilder, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{
    ForeignMember, Logs, Record, Running, TestDatabase, TestTopic, eventually, kafka_brokers, reached, unique,
};
use sqlx::{PgConnection, Postgres};

use crate::command::{cli, findings};

const PATIENCE: Duration = Duration::from_mins(3);
const UNREAD: &str = "no worker of this database reads";

macro_rules! handlers {
    ($($name:ident $consumer:literal)*) => {$(
        #[idempotent(consumer = $consumer, key = header("event_id"))]
        async fn $name(conn: &mut PgConnection) -> sqlx::Result<()> {
            sqlx::query("SELECT 1").execute(conn).await.map(drop)
        }
    )*};
}

handlers!(ledger "unread-ledger" audit "unread-audit" control "unread-control");

fn member(database: &TestDatabase, group: &str) -> WorkerBuilder<Postgres, ()> {
    let kafka = Kafka::new(kafka_brokers())
        .property("session.timeout.ms", "15000")
        .property("heartbeat.interval.ms", "200")
        .property("topic.metadata.refresh.interval.ms", "1000");
    Worker::builder(sqlx::PgPool::connect_lazy_with(database.options())).kafka(kafka).group_prefix(group)
}

fn start(builder: WorkerBuilder<Postgres, ()>) -> (Health, Running) {
    let intervals = Intervals { inspect: Duration::from_millis(500), ..Intervals::default() };
    (builder.health(), Running::with_intervals(builder, intervals))
}

async fn produce_to_both(topic: &TestTopic) {
    let record = |partition| Record::new("1").header("event_id", unique("event")).partition(partition);
    topic.produce_all([0, 1].map(record)).await;
}

async fn until_applied(database: &TestDatabase, events: i64) {
    eventually(PATIENCE, async || {
        let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM handstamp.inbox");
        reached(count.fetch_one(database.pool()).await?, events)
    })
    .await;
}

async fn until_committed(topic: &TestTopic, group: &str, offset: i64) {
    for partition in [0, 1] {
        eventually(PATIENCE, async || {
            reached(topic.committed_offset(group, partition).await.unwrap_or(0), offset)
        })
        .await;
    }
}

/// Waits until the worker is ready, with or without the warning.
async fn until_warns(health: &Health, expected: bool) {
    eventually(PATIENCE, async || {
        let report = health.report();
        let warns = report.warnings.iter().any(|warning| matches!(warning, Warning::UnreadPartitions { .. }));
        ensure!(report.ready && warns == expected, "{report:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_foreign_member_is_reported_until_it_stops() {
    let (logs, topic, prefix) = (Logs::capture(), TestTopic::create(2).await, unique("group"));
    let (database, group) = (TestDatabase::with_inbox().await, format!("{prefix}unread-ledger"));
    let (health, worker) = start(member(&database, &prefix).consume::<ledger>(topic.name()));
    produce_to_both(&topic).await;
    until_committed(&topic, &group, 1).await;
    let other = ForeignMember::join(&topic, &group);
    until_warns(&health, true).await;
    logs.wait_for(UNREAD).await;
    produce_to_both(&topic).await;
    eventually(PATIENCE, async || {
        let found = findings(&database, "unread_partitions").await;
        ensure!(["danger", topic.name(), "stop it"].iter().all(|text| found.contains(text)), "{found}");
        Ok(())
    })
    .await;

    drop(other);
    until_applied(&database, 4).await;
    until_warns(&health, false).await;
    eventually(PATIENCE, async || {
        let found = findings(&database, "unread_partitions").await;
        ensure!(found.is_empty(), "{found}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_pause_and_a_deploy_that_adds_a_handler_a_topic_and_partitions_are_not_reported() {
    let (logs, database, group) = (Logs::capture(), TestDatabase::with_inbox().await, unique("group"));
    let (topic, added) = (TestTopic::create(2).await, TestTopic::create(2).await);
    let release = || member(&database, &group).consume::<ledger>(topic.name());
    let (old_health, old) = start(release());
    until_warns(&old_health, false).await;
    let (new_health, new) = start(release().consume::<audit>(topic.name()).consume::<audit>(added.name()));
    until_warns(&new_health, false).await;
    topic.create_partitions(4).await;
    assert!(cli(&database, &["consumers", "pause", "unread-ledger"]).await.status.success());
    assert_not_reported(&logs, &database, &group, &added).await;
    for worker in [old, new] {
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_deploy_that_removes_a_handler_is_not_reported() {
    let (logs, database, group) = (Logs::capture(), TestDatabase::with_inbox().await, unique("group"));
    let topic = TestTopic::create(2).await;
    let release = || member(&database, &group).consume::<ledger>(topic.name());
    let (old_health, old) = start(release().consume::<audit>(topic.name()));
    until_warns(&old_health, false).await;
    let (new_health, new) = start(release());
    eventually(PATIENCE, async || {
        ensure!(!new_health.report().partitions.is_empty(), "the new release has no partition");
        Ok(())
    })
    .await;
    assert_not_reported(&logs, &database, &group, &topic).await;
    for worker in [old, new] {
        worker.stop().await.expect("a clean stop");
    }
}

/// Causes a fault in another group, which shows when a warning about `group` would have been due.
async fn assert_not_reported(logs: &Logs, database: &TestDatabase, group: &str, topic: &TestTopic) {
    let shared = unique("shared");
    let worker = member(database, &shared).deployed_elsewhere(["unread-ledger", "unread-audit"]);
    let (health, own) = start(worker.consume::<control>(topic.name()));
    until_warns(&health, false).await;
    let _other = ForeignMember::join(topic, &format!("{shared}unread-control"));
    until_warns(&health, true).await;
    let warnings = logs.with(UNREAD);
    assert!(warnings.iter().all(|line| !line.contains(group)), "{warnings:?}");
    own.stop().await.expect("a clean stop");
}
