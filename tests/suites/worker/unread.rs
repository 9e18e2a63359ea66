//! Partitions that another environment, or a deployment with other handlers, has taken by joining the same Kafka group.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Health, Kafka, Worker, WorkerBuilder, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{Record, Running, TestDatabase, TestTopic, eventually, kafka_brokers, reached, unique};
use serde_json::json;
use sqlx::{AssertSqlSafe, PgConnection, Postgres};

use crate::command::{cli, findings};
use crate::logs::Logs;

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
    Worker::builder(sqlx::PgPool::connect_lazy_with(database.options())).kafka(kafka).group(group)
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
    until_reports(health, if expected { &["unread_partitions"] } else { &[] }).await;
}

async fn until_reports(health: &Health, expected: &[&str]) {
    eventually(PATIENCE, async || {
        let report = health.report();
        let is_reported =
            |kind: &&str| report.warnings.iter().any(|warning| json!(warning)["warning"] == *kind);
        let kinds = ["unread_partitions", "missing_handler"].into_iter().filter(is_reported);
        ensure!(report.ready && kinds.eq(expected.iter().copied()), "{report:?}");
        Ok(())
    })
    .await;
}

async fn copy(from: &TestDatabase, to: &TestDatabase) -> sqlx::Result<()> {
    for table in ["consumers", "progress", "inbox", "heartbeats"] {
        let read = format!("SELECT coalesce(json_agg(t), '[]')::text FROM handstamp.{table} t");
        let rows: String = sqlx::query_scalar(AssertSqlSafe(read)).fetch_one(from.pool()).await?;
        let write = format!(
            "INSERT INTO handstamp.{table} SELECT * FROM json_populate_recordset(NULL::handstamp.{table}, $1::json)"
        );
        sqlx::query(AssertSqlSafe(write)).bind(rows).execute(to.pool()).await?;
    }
    Ok(())
}

async fn staging_joins_and_is_stopped(is_copy: bool) {
    let (logs, topic, group) = (Logs::capture(), TestTopic::create(2).await, unique("group"));
    let (production, staging) = (TestDatabase::with_inbox().await, TestDatabase::with_inbox().await);
    let (health, worker) = start(member(&production, &group).consume::<ledger>(topic.name()));
    produce_to_both(&topic).await;
    until_committed(&topic, &group, 1).await;
    if is_copy {
        copy(&production, &staging).await.expect("the rows are copied");
    }
    let (_, other) = start(member(&staging, &group).consume::<ledger>(topic.name()));
    until_warns(&health, true).await;
    logs.wait_for(UNREAD).await;
    produce_to_both(&topic).await;
    eventually(PATIENCE, async || {
        let found = findings(&production, "unread_partitions").await;
        ensure!(["danger", topic.name(), "stop it"].iter().all(|text| found.contains(text)), "{found}");
        Ok(())
    })
    .await;
    if is_copy {
        until_committed(&topic, &group, 2).await;
        let found = findings(&production, "offset_ahead").await;
        assert!(found.contains("another database") && !found.contains("progress reset"), "{found}");
    } else {
        logs.wait_for("give this one its own `.group").await;
    }

    other.stop().await.expect("a clean stop");
    until_applied(&production, 4).await;
    until_warns(&health, false).await;
    eventually(PATIENCE, async || {
        let found = findings(&production, "unread_partitions").await;
        ensure!(found.is_empty(), "{found}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_member_with_an_empty_database_is_reported_until_it_stops() {
    staging_joins_and_is_stopped(false).await;
}

#[tokio::test]
async fn a_member_with_a_copy_of_the_database_is_reported_until_it_stops() {
    staging_joins_and_is_stopped(true).await;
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
    let (staging, shared) = (TestDatabase::with_inbox().await, unique("shared"));
    let (health, own) = start(member(database, &shared).consume::<control>(topic.name()));
    until_warns(&health, false).await;
    let (_, other) = start(member(&staging, &shared).consume::<control>(topic.name()));
    until_warns(&health, true).await;
    let warnings = logs.with(UNREAD);
    assert!(warnings.iter().all(|line| !line.contains(group)), "{warnings:?}");
    for worker in [own, other] {
        worker.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_split_service_is_reported_until_each_deployment_has_its_own_group() {
    let (database, topic, group) =
        (TestDatabase::with_inbox().await, TestTopic::create(2).await, unique("group"));
    let (_, whole) =
        start(member(&database, &group).consume::<ledger>(topic.name()).consume::<audit>(topic.name()));
    produce_to_both(&topic).await;
    until_committed(&topic, &group, 1).await;
    whole.stop().await.expect("a clean stop");

    // The time allowed for a deploy is a multiple of this interval.
    let start_fast = |builder: WorkerBuilder<Postgres, ()>| {
        let intervals = Intervals { inspect: Duration::from_millis(200), ..Intervals::default() };
        (builder.health(), Running::with_intervals(builder, intervals))
    };
    let (ledger_health, ledgers) = start_fast(member(&database, &group).consume::<ledger>(topic.name()));
    let (audit_health, audits) = start_fast(member(&database, &group).consume::<audit>(topic.name()));
    until_reports(&ledger_health, &["missing_handler"]).await;
    until_reports(&audit_health, &["missing_handler"]).await;
    eventually(PATIENCE, async || {
        let found = findings(&database, "unread_partitions").await;
        let expected = ["unread-ledger", "unread-audit", "a service was split", "--bootstrap-server"];
        ensure!(expected.iter().all(|text| found.contains(text)), "{found}");
        Ok(())
    })
    .await;
    produce_to_both(&topic).await;
    until_committed(&topic, &group, 2).await;

    audits.stop().await.expect("a clean stop");
    let (_, audits) = start(member(&database, &unique("audits")).consume::<audit>(topic.name()));
    until_applied(&database, 8).await;
    until_warns(&ledger_health, false).await;
    for worker in [ledgers, audits] {
        worker.stop().await.expect("a clean stop");
    }
}
