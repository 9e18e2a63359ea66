//! Staging reads production's topic with a database of its own.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Health, Kafka, Notice, Problem, Worker, WorkerBuilder};
use handstamp_ops::Intervals;
use handstamp_tests::{ForeignMember, Running, eventually, kafka_brokers};
use sqlx::{AssertSqlSafe, Postgres};

use crate::command::findings;
use crate::credit::credit;
use crate::fixture::{SOON, WorkerFixture, events};

/// Returns a worker with the database of `own`, and production's topic and group.
fn worker(own: &WorkerFixture, production: &WorkerFixture) -> WorkerBuilder<Postgres, ()> {
    let kafka = Kafka::new(kafka_brokers())
        .property("session.timeout.ms", "15000")
        .property("heartbeat.interval.ms", "200");
    let worker = Worker::builder(sqlx::PgPool::connect_lazy_with(own.database.options())).kafka(kafka);
    worker.group_prefix(&production.group).consume::<credit>(production.topic.name())
}

fn start(builder: WorkerBuilder<Postgres, ()>) -> (Health, Running) {
    let intervals = Intervals { inspect: Duration::from_secs(1), ..Intervals::default() };
    (builder.health(), Running::with_intervals(builder, intervals))
}

async fn copy(from: &WorkerFixture, to: &WorkerFixture) -> sqlx::Result<()> {
    for table in ["consumers", "progress", "inbox", "heartbeats"] {
        let read = format!("SELECT coalesce(json_agg(t), '[]')::text FROM handstamp.{table} t");
        let rows: String = sqlx::query_scalar(AssertSqlSafe(read)).fetch_one(from.database.pool()).await?;
        let write = format!(
            "INSERT INTO handstamp.{table} SELECT * FROM json_populate_recordset(NULL::handstamp.{table}, $1::json)"
        );
        sqlx::query(AssertSqlSafe(write)).bind(rows).execute(to.database.pool()).await?;
    }
    Ok(())
}

async fn until_committed(production: &WorkerFixture, total: i64) {
    eventually(SOON, async || {
        let committed = [production.committed(0).await, production.committed(1).await];
        ensure!(committed.into_iter().sum::<Option<i64>>() == Some(total), "{committed:?}");
        Ok(())
    })
    .await;
}

#[derive(Clone, Copy, PartialEq)]
enum Staging {
    Empty,
    /// A copy so recent that production's heartbeats look live in it.
    RecentCopy,
    /// An older copy, after which the topic has been idle.
    IdleCopy,
}

async fn staging_stays_out(kind: Staging, expected: &str) {
    let (production, staging) = (WorkerFixture::new(2).await, WorkerFixture::new(1).await);
    production.topic.produce_all(events(100)).await;
    let (_, mut first) = start(worker(&production, &production));
    until_committed(&production, 100).await;
    if kind != Staging::Empty {
        copy(&production, &staging).await.expect("the rows are copied");
    }
    if kind == Staging::IdleCopy {
        let aged = sqlx::query("UPDATE handstamp.heartbeats SET seen_at = seen_at - 60");
        aged.execute(staging.database.pool()).await.expect("an update");
    } else {
        production.topic.produce_all(events(200).skip(100)).await;
        until_committed(&production, 200).await;
    }

    // One waiting worker must not vouch for the next.
    let mut outside = Vec::new();
    for _ in 0..2 {
        let (health, mut running) = start(worker(&staging, &production));
        let refusal =
            running.next(2 * SOON, |notice| matches!(notice, Notice::PartitionRefused { .. })).await;
        assert!(format!("{refusal:?}").contains(expected), "{refusal:?}");
        assert!(health.report().problems.iter().any(|problem| matches!(problem, Problem::Refused { .. })));
        eventually(SOON, async || {
            ensure!(findings(&staging.database, "halted").await.contains("`.group_prefix(…)`"));
            Ok(())
        })
        .await;
        outside.push(running);
    }
    production.topic.produce_all(events(400).skip(100)).await;
    production.until_effects(400).await;
    assert!(!first.heard().iter().any(|notice| matches!(notice, Notice::PartitionEnded { .. })));
    for running in outside {
        running.stop().await.expect("a clean stop");
    }
    assert_eq!(staging.effects().await.len(), 0);

    let (_, own) = start(worker(&staging, &production).group_prefix(&staging.group));
    staging.until_effects(if kind == Staging::Empty { 400 } else { 300 }).await;
    for running in [own, first] {
        running.stop().await.expect("a clean stop");
    }
}

#[tokio::test]
async fn a_worker_with_an_empty_database_takes_no_partition() {
    staging_stays_out(Staging::Empty, "the database has no progress").await;
}

#[tokio::test]
async fn a_worker_with_a_recent_copy_takes_no_partition() {
    staging_stays_out(Staging::RecentCopy, "members that do not use this database").await;
}

#[tokio::test]
async fn a_worker_with_a_copy_of_an_idle_service_takes_no_partition() {
    staging_stays_out(Staging::IdleCopy, "members that do not use this database").await;
}

/// Two new databases found the group vacant, and the other one has committed first.
#[tokio::test]
async fn a_worker_that_loses_the_race_for_a_new_group_leaves_it() {
    let fixture = WorkerFixture::new(2).await;
    let run = async |sql: &'static str| sqlx::query(sql).execute(fixture.database.pool()).await.unwrap();
    run("ALTER TABLE handstamp.progress ADD CONSTRAINT is_slow CHECK (false)").await;
    let (health, mut running) = start(worker(&fixture, &fixture));
    eventually(SOON, async || {
        ensure!(format!("{:?}", health.report()).contains("is_slow"), "it has not joined");
        Ok(())
    })
    .await;
    let group: String = sqlx::query_scalar(r#"SELECT "group" FROM handstamp.consumers"#)
        .fetch_one(fixture.database.pool())
        .await
        .unwrap();
    let winner = ForeignMember::join(&fixture.topic, &group);
    let until_winner_has = async |partitions| {
        eventually(SOON, async || handstamp_tests::reached(winner.partitions(), partitions)).await;
    };
    until_winner_has(1).await;
    winner.commit(&fixture.topic, 2);
    running.next(SOON, |notice| matches!(notice, Notice::PartitionRefused { .. })).await;
    until_winner_has(2).await;
    eventually(SOON, async || {
        let problems = health.report().problems;
        ensure!(problems.iter().any(|problem| matches!(problem, Problem::Refused { .. })), "{problems:?}");
        Ok(())
    })
    .await;
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_restored_database_starts_once_the_crashed_members_have_expired() {
    let (production, restored) = (WorkerFixture::new(2).await, WorkerFixture::new(1).await);
    production.topic.produce_all(events(100)).await;
    let mut process = production.process(&[]);
    until_committed(&production, 100).await;
    copy(&production, &restored).await.expect("the rows are copied");
    production.topic.produce_all(events(200).skip(100)).await;
    until_committed(&production, 200).await;
    process.kill_running().await.expect("the process runs");

    let (_, mut running) = start(worker(&restored, &production));
    restored.until_effects(100).await;
    assert!(!running.heard().iter().any(|notice| matches!(notice, Notice::PartitionRefused { .. })));
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_fleet_sees_no_refusal_through_scaling_added_partitions_and_restarts() {
    let fixture = WorkerFixture::new(3).await;
    let start = || {
        let kafka = fixture.kafka().property("topic.metadata.refresh.interval.ms", "1000");
        Running::start(worker(&fixture, &fixture).kafka(kafka))
    };
    let join = async |running: &mut Running| {
        let is_outcome = |notice: &Notice| {
            matches!(notice, Notice::PartitionStarted { .. } | Notice::PartitionRefused { .. })
        };
        let notice = running.next(2 * SOON, is_outcome).await;
        std::assert_matches!(notice, Notice::PartitionStarted { .. });
    };
    let mut fleet = vec![start(), start()];
    fixture.topic.produce_all(events(100)).await;
    fixture.until_effects(100).await;
    fleet.push(start());
    for running in &mut fleet {
        join(running).await;
    }
    fixture.topic.create_partitions(5).await;
    for (index, running) in fleet.iter_mut().enumerate() {
        fixture.topic.produce_all(events(200 + 100 * index)).await;
        let mut new = start();
        join(&mut new).await;
        std::mem::replace(running, new).stop().await.expect("a clean stop");
    }
    fixture.until_effects(400).await;
    for mut running in fleet {
        assert!(!running.heard().iter().any(|notice| matches!(notice, Notice::PartitionRefused { .. })));
        running.stop().await.expect("a clean stop");
    }
}
