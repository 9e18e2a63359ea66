//! Manual pruning, and the conditions that retain keys.

use handstamp_core::partition::EndOffsets;
use handstamp_inbox::api::handler::Options;
use handstamp_inbox::consumers;
use handstamp_inbox::consumers::progress::{self, TrackedPartition};
use handstamp_inbox::consumers::pruning::LogEnd;
use handstamp_inbox::retention::{SweepLease, Window, declare};
use handstamp_ops::tasks::sweeper::{Sweeper, SweeperConfig};
use handstamp_ops::tasks::{ConsumerScope, MaintenanceTask};
use handstamp_tests::TestDatabase;
use sqlx::AssertSqlSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use uuid::Uuid;

use crate::runner::{CONSUMER, CliRunner, migrated, register};

const WEEK: Duration = Duration::from_hours(7 * 24);
const TOPIC: &str = "deposits";

/// A consumer with a window of a week, ten keys of nine days, ten of three, and no partitions.
async fn fixture() -> (TestDatabase, CliRunner) {
    let database = migrated().await;
    register(database.pool(), r#"header("event_id")"#, "group", TOPIC).await.expect("it is new");
    for days in [9, 3] {
        execute(
            &database,
            format!(
                "INSERT INTO handstamp.inbox (at, consumer, key)
                 SELECT extract(epoch FROM now() - timestamptz '2020-01-01 00:00:00+00')::int4 - {days} * 86400, 1,
                        '\\x02'::bytea || convert_to(gen_random_uuid()::text, 'UTF8')
                 FROM generate_series(1, 10)"
            ),
        )
        .await;
    }
    let cli = CliRunner::on(&database.url());
    (database, cli)
}

async fn with_window() -> (TestDatabase, CliRunner) {
    let (database, cli) = fixture().await;
    let id = consumers::get(database.pool(), CONSUMER).await.expect("it is registered").id;
    declare(database.pool(), id, Some(Window::new(WEEK).expect("it is long"))).await.expect("it is recorded");
    (database, cli)
}

/// Progress on the topic; how far it was read is not known.
async fn with_progress(database: &TestDatabase) -> TrackedPartition {
    let id = consumers::get(database.pool(), CONSUMER).await.expect("it is registered").id;
    let partition = TrackedPartition {
        topic: TOPIC.into(),
        partition: 0,
        cluster: "cluster".into(),
        topic_id: Uuid::from_u128(1),
        incarnation: 1,
    };
    progress::create(database.pool(), id, &partition, 5).await.expect("the row is made").partition
}

async fn execute(database: &TestDatabase, sql: impl Into<String>) {
    sqlx::query(AssertSqlSafe(sql.into())).execute(database.pool()).await.expect("it runs");
}

async fn keys(database: &TestDatabase) -> i64 {
    let keys = sqlx::query_scalar("SELECT count(*) FROM handstamp.inbox");
    keys.fetch_one(database.pool()).await.expect("it is counted")
}

#[tokio::test]
async fn c24_a_dry_run_prints_the_count_and_deletes_nothing() {
    let (database, cli) = with_window().await;
    let pruned = cli.json(["prune", CONSUMER, "--dry-run", "--json"]).await;
    assert_eq!((&pruned[0]["keys"], &pruned[0]["dry_run"]), (&10.into(), &true.into()), "{pruned}");
    assert_eq!(pruned[0]["window_seconds"], 7 * 86_400);
    assert_eq!(keys(&database).await, 20);
    let run = cli.run(["prune", "--dry-run"]).await;
    assert!(run.done().contains("would prune") && run.done().contains("7 days"), "{run:?}");
}

#[tokio::test]
async fn keys_older_than_the_window_are_pruned() {
    let (database, cli) = with_window().await;
    let pruned = cli.json(["prune", "--json"]).await;
    assert_eq!((&pruned[0]["keys"], keys(&database).await), (&10.into(), 10), "{pruned}");
}

#[tokio::test]
async fn a_duration_below_the_window_is_refused_with_the_minimum() {
    let (database, cli) = with_window().await;
    let run = cli.run(["prune", CONSUMER, "--older-than", "167h"]).await;
    assert!(run.refused().contains("--older-than '7 days'"), "{run:?}");
    assert_eq!(keys(&database).await, 20);
    let pruned = cli.json(["prune", CONSUMER, "--older-than", "10d", "--json"]).await;
    assert_eq!(pruned[0]["keys"], 0, "{pruned}");
}

#[tokio::test]
async fn unlimited_retention_requires_a_duration() {
    let (database, cli) = fixture().await;
    let run = cli.run(["prune", CONSUMER]).await;
    assert!(run.refused().contains("indefinitely"), "{run:?}");
    assert!(cli.run(["prune"]).await.done().contains("no consumer has a retention"));
    assert!(cli.run(["prune", "--older-than", "8d"]).await.done().contains("no consumer has a retention"));
    assert_eq!(keys(&database).await, 20);
    cli.run(["prune", CONSUMER, "--older-than", "8d"]).await.done();
    assert_eq!(keys(&database).await, 10);
}

#[tokio::test]
async fn the_cause_of_a_delayed_cutoff_is_named() {
    let (database, cli) = with_window().await;
    with_progress(&database).await;
    let run = cli.run(["prune", CONSUMER]).await;
    assert!(run.done().contains("deposits[0], not known to have caught up"), "{run:?}");
    assert_eq!(keys(&database).await, 20);
}

/// Runs one sweep of a worker, to which Kafka answers with `ends`. The next one is due at once.
async fn sweep(database: &TestDatabase, ends: fn(&TrackedPartition) -> EndOffsets) {
    let id = consumers::get(database.pool(), CONSUMER).await.expect("it is registered").id;
    let mut options = Options::new();
    options.retention = Some(WEEK);
    let scope = ConsumerScope {
        id,
        name: CONSUMER,
        options,
        group: Some("group".into()),
        topics: vec![TOPIC.into()],
    };
    let config = SweeperConfig {
        ends: Some(Arc::new(move |rows, _| Box::pin(tokio::spawn(async move { ends(&rows[0]) })))),
        interval: Some(Duration::ZERO),
        archive: None,
        observer: Box::new(|_, _| {}),
        health: handstamp::Health::default(),
    };
    Sweeper::new(database.pool(), watch::channel(vec![scope]).1, config).pass().await.expect("sweep");
}

fn caught_up(row: &TrackedPartition) -> EndOffsets {
    EndOffsets { tracked: vec![LogEnd { partition: row.clone(), end: 5 }], ..EndOffsets::default() }
}

/// A worker has recorded that partition 0 caught up, and kept the keys for partition 1, which has no progress row.
async fn with_unread_partition() -> (TestDatabase, CliRunner) {
    let (database, cli) = with_window().await;
    with_progress(&database).await;
    sweep(&database, |row| EndOffsets {
        untracked: vec![TrackedPartition { partition: 1, ..row.clone() }],
        ..caught_up(row)
    })
    .await;
    assert_eq!(keys(&database).await, 20);
    (database, cli)
}

#[tokio::test]
async fn an_unread_partition_keeps_its_keys_without_brokers() {
    let (database, cli) = with_unread_partition().await;
    assert_eq!(cli.json(["prune", "--dry-run", "--json"]).await[0]["keys"], 0);
    let run = cli.run(["prune"]).await;
    assert!(run.done().contains("pass --brokers"), "{run:?}");
    assert_eq!(keys(&database).await, 20);
    sweep(&database, caught_up).await;
    assert_eq!(keys(&database).await, 10, "the command must not postpone the worker's sweep");
}

#[tokio::test]
async fn an_unread_partition_keeps_its_keys_when_a_workers_lookup_fails() {
    let (database, _) = with_unread_partition().await;
    sweep(&database, |_| EndOffsets { error: Some("timed out".into()), ..EndOffsets::default() }).await;
    assert_eq!(keys(&database).await, 20);
    sweep(&database, caught_up).await;
    assert_eq!(keys(&database).await, 10);
}

#[tokio::test]
async fn concurrent_prunes_exclude_each_other() {
    let (database, cli) = with_window().await;
    let id = consumers::get(database.pool(), CONSUMER).await.expect("it is registered").id;
    let sweep_lease =
        SweepLease::take(database.pool(), id, &"worker".into(), false).await.expect("it answers");
    sweep_lease.expect("nobody else has it");
    let run = cli.run(["prune", CONSUMER]).await;
    assert!(run.refused().contains("another process is pruning"), "{run:?}");
    assert_eq!(keys(&database).await, 20);
}

#[tokio::test]
async fn progress_of_an_unread_topic_is_dropped_and_audited() {
    let (database, cli) = with_window().await;
    let partition = with_progress(&database).await;
    let id = consumers::get(database.pool(), CONSUMER).await.expect("it is registered").id;
    let sweep_lease =
        SweepLease::take(database.pool(), id, &"worker".into(), false).await.expect("it answers");
    sweep_lease.expect("nobody has it").mark(&[LogEnd { partition, end: 9 }]).await.expect("it is marked");
    execute(&database, "UPDATE handstamp.sweeps SET sweeper = NULL").await;
    let drop = ["progress", "drop", CONSUMER, "--topic", TOPIC, "--yes"];
    let run = cli.run(drop).await;
    assert!(run.refused().contains("a worker updated the offsets"), "{run:?}");

    execute(&database, "UPDATE handstamp.progress SET updated_at = now() - interval '6 minutes'").await;
    let run = cli.run(["progress", "drop", CONSUMER, "--topic", TOPIC]).await;
    let printed = run.done();
    assert!(
        printed.contains("1 partition(s)") && printed.contains("a second time") && printed.contains("--yes"),
        "{run:?}"
    );
    assert_eq!(progress::list(database.pool()).await.expect("it is listed").len(), 1);

    assert!(cli.run(drop).await.done().contains("1 partition(s)"));
    assert_eq!(progress::list(database.pool()).await.expect("it is listed"), []);
    let audit: (String, String) = sqlx::query_as("SELECT action, details FROM handstamp.audit")
        .fetch_one(database.pool())
        .await
        .expect("it is recorded");
    assert_eq!(audit.0, "progress drop");
    assert!(audit.1.contains(TOPIC), "{audit:?}");
    assert_eq!(cli.json(["prune", "--json"]).await[0]["keys"], 10);
    assert!(cli.run(drop).await.refused().contains("no stored offsets"));
}
