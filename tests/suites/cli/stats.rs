//! Consumer statistics.

use std::time::Duration;

use handstamp_inbox::consumers;
use handstamp_inbox::retention::{Window, declare};
use handstamp_tests::{Record, TestTopic, unique};
use serde_json::json;
use sqlx::{Connection as _, SqliteConnection};

use crate::role::execute;
use crate::runner::{CONSUMER, CliRunner, migrated, register};

#[tokio::test]
async fn key_and_dead_letter_counts_are_shown_per_consumer() {
    let database = migrated().await;
    let cli = CliRunner::on(&database.url());
    assert!(cli.run(["stats"]).await.done().contains("no consumer is registered"));
    register(database.pool(), "message_key", "group", "topic").await.expect("it is new");
    let id = consumers::get(database.pool(), CONSUMER).await.expect("it is registered").id;
    let week = Window::new(Duration::from_hours(7 * 24)).expect("it is long");
    declare(database.pool(), id, Some(week)).await.expect("it is recorded");
    let rows = r"INSERT INTO handstamp.inbox (at, consumer, key) VALUES (61, 1, '\x0261'), (60, 1, '\x0262');
                 UPDATE handstamp.sweeps SET swept_at = 120, forgotten_before = 30;
                 INSERT INTO handstamp.blocked (consumer, order_key) VALUES (1, '\x01');
                 INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, headers)
                 VALUES (1, 'failed', 'error', 5, ''), (1, 'stored', '', 0, ''), (1, 'stored', '', 0, '');
                 INSERT INTO handstamp.leases
                     (effect, consumer, open_calls, dropped, called_at, locked_until, event_key, idempotency_key)
                 VALUES ('\x01', 1, 1, false, '2020-01-01 00:03:00+00', '2020-01-01 00:04:00+00', 'a', 'cli-credits:a'),
                        ('\x02', 1, 1, false, now(), now() + interval '1 hour', 'b', 'cli-credits:b'),
                        ('\x03', 1, 1, true, now(), now(), 'c', 'cli-credits:c')";
    execute(database.pool(), rows).await;
    let document = cli.json(["stats", "--json"]).await;
    let expected = json!([{
        "queues": [],
        "consumer": CONSUMER,
        "window_seconds": 604_800,
        "keys": 2,
        "keys_are_counted": true,
        "oldest": "2020-01-01T00:01:00Z",
        "forgotten_before": "2020-01-01T00:00:30Z",
        "swept_at": "2020-01-01T00:02:00Z",
        "jobs": 0,
        "stored_messages": 2,
        "waiting_messages": 0,
        "waiting_age_seconds": null,
        "open_dead_letters": { "failed": 1 },
        "retrying_dead_letters": 0,
        "blocked_order_keys": 1,
        "blocked_messages": 0,
        "filtered_24h": 0,
        "skipped_tombstones_24h": 0,
        "abandoned_calls": ["cli-credits:a"],
        "outbox": { "pending": 0, "refused": 0, "blocked": 0, "oldest": null },
        "progress": [],
    }]);
    assert_eq!(document, expected);
    let shown = cli.run(["stats", CONSUMER]).await;
    let mut lines = shown.done().lines().rev();
    let call = lines.next().expect("a call");
    assert!(call.contains("`cli-credits:a` started at 2020-01-01T00:03:00Z"), "{call}");
    let line = lines.next().expect("a row").to_owned();
    for cell in [CONSUMER, "7 days", "2", "2020-01-01T00:01:00Z", "2020-01-01T00:02:00Z", "failed 1"] {
        assert!(line.contains(cell), "no {cell} in {line}");
    }
    assert!(cli.run(["stats", "nobody"]).await.refused().contains("no consumer `nobody`"));
}

#[tokio::test]
async fn an_estimate_is_marked_as_one() {
    let database = migrated().await;
    register(database.pool(), "message_key", "group", "topic").await.expect("it is new");
    // More pages than are read, some twenty rows on each.
    let rows = "ALTER TABLE handstamp.inbox SET (fillfactor = 10);
                INSERT INTO handstamp.inbox (at, consumer, key)
                SELECT 60, 1, '\\x02'::bytea || convert_to(n::text, 'UTF8') FROM generate_series(1, 60000) n;
                INSERT INTO handstamp.sweeps (consumer, oldest) VALUES (1, 59)";
    execute(database.pool(), rows).await;
    let cli = CliRunner::on(&database.url());
    let shown = cli.run(["stats"]).await;
    assert!(shown.done().contains(" ~") && shown.done().contains("an estimate"), "{shown:?}");
    let document = cli.json(["stats", "--json"]).await;
    assert_eq!(document[0]["keys_are_counted"], false, "{document}");
    // The last sweep came by all of them.
    assert_eq!(document[0]["oldest"], "2020-01-01T00:00:59Z", "{document}");
}

#[tokio::test]
async fn lag_is_shown_with_brokers() {
    let database = migrated().await;
    let (topic, group) = (TestTopic::create(2).await, unique("group"));
    topic.produce_all(["a", "b", "c"].map(|payload| Record::new(payload).partition(0))).await;
    topic.produce_all(["d", "e"].map(|payload| Record::new(payload).partition(1))).await;
    topic.commit_offset(&group, 0, 1).await;
    topic.commit_offset(&group, 1, 1).await;
    register(database.pool(), "message_key", &group, topic.name()).await.expect("it is new");
    let cli = CliRunner::on(&database.url()).and_kafka();
    cli.run(["progress", "adopt", CONSUMER, "--topic", topic.name(), "--yes"]).await.done();
    let document = cli.json(["stats", "--json"]).await;
    let lag = |partition: usize| document[0]["progress"][partition]["lag"].clone();
    assert_eq!((lag(0), lag(1)), (json!(2), json!(1)), "{document}");
    let shown = cli.run(["stats"]).await;
    let line = shown.done().lines().last().expect("a row").to_owned();
    assert_eq!(line.split_whitespace().last(), Some("3"), "{line}");

    let database = CliRunner::on(&database.url());
    let without = database.json(["stats", "--json"]).await;
    assert_eq!(without[0]["progress"][0]["lag"], json!(null), "{without}");
    let silent = database.run(["stats", "--brokers", "127.0.0.1:1"]).await;
    assert!(
        silent.stdout.contains(CONSUMER) && silent.refused().contains("cannot fetch offsets from Kafka"),
        "{silent:?}"
    );
}

#[tokio::test]
async fn sqlite_is_counted() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let url = format!("sqlite:{}", folder.path().join("inbox.db").display());
    let cli = CliRunner::on(&url);
    cli.run(["migrate"]).await.done();
    let mut connection = SqliteConnection::connect(&url).await.expect("it opens");
    let rows = "INSERT INTO handstamp_consumers (id, name, key_definition, handler) VALUES (1, 'a', 'message_key', 'a');
                INSERT INTO handstamp_inbox (at, consumer, key) VALUES (60, 1, X'0261')";
    sqlx::raw_sql(rows).execute(&mut connection).await.expect("they are written");
    let document = cli.json(["stats", "--json"]).await;
    assert_eq!(
        (&document[0]["keys"], &document[0]["keys_are_counted"]),
        (&json!(1), &json!(true)),
        "{document}"
    );
    assert_eq!(document[0]["oldest"], "2020-01-01T00:01:00Z", "{document}");
}
