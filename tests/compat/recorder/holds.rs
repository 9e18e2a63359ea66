//! Leaves a held key for each reason, a slowdown, and jobs that wait behind others or share an id.

use std::time::Duration;

use handstamp_tests::{ChildProcess, Record, Signal, TestTopic};
use serde_json::json;
use tokio::time::timeout;

use crate::during_outage;
use crate::harness::build::Build::Released;
use crate::harness::build::{Server, run};
use crate::harness::database::Database;
use crate::harness::{TIMEOUT, wait_until_consumed};

const CONSUMERS: [&str; 2] = ["accounts", "cards"];
/// Later than every pruned key.
const RECENT: &str = "2100-01-01T00:00:00Z";

/// A valid record of both consumers, without the header `omitted`.
fn entry(record: Record, key: &str, id: &str, omitted: &str) -> Record {
    let at = if id == "late" { "2020-01-01T00:00:00Z" } else { RECENT };
    let headers = [("event_id", id), ("kind", "entry"), ("entity", id), ("version", "1"), ("at", at)];
    let headers = headers.into_iter().filter(|(name, _)| *name != omitted);
    headers.fold(record.key(key), |record, (name, value)| record.header(name, value))
}

/// Each message key has a record that is parked, and then the valid event `after-KEY`. The key is named after that record.
fn records() -> Vec<Record> {
    let valid = |key: &str, id: &str| entry(Record::new("{}"), key, id, "");
    let failing = |id: &'static str| (id, vec![valid(id, id)]);
    let resent = |id: &'static str| (id, vec![valid(id, id), valid(id, id)]);
    let bad = |id: &'static str, record, omitted| (id, vec![entry(record, id, id, omitted)]);
    let colliding = entry(Record::new(r#"{"invoice":"another"}"#), "colliding", "colliding", "");
    let keys = [
        bad("keyless", Record::new("{}"), "event_id"),
        bad("unreadable", Record::new("not JSON"), ""),
        ("", vec![entry(Record::new("not JSON"), "", "unreadable-too", "")]),
        bad("deleted", Record::tombstone(), ""),
        bad("deleted-keyless", Record::tombstone(), "event_id"),
        bad("ambiguous", Record::new("{}"), "kind"),
        bad("unversioned", Record::new("{}"), "version"),
        ("colliding", vec![valid("colliding", "colliding"), colliding]),
        failing("late"),
        failing("refused"),
        resent("refused-resent"),
        failing("retrying"),
        failing("stopped"),
        resent("retrying-dropped"),
        failing("stuck"),
        failing("committed"),
        failing("crashed"),
    ];
    let with_successor =
        |(key, records): (&str, Vec<_>)| [records, vec![valid(key, &format!("after-{key}"))]];
    keys.into_iter().flat_map(with_successor).flatten().collect()
}

/// `accounts` has the default order, and `cards` has `order = key`.
pub async fn hold_keys(database: &Database) {
    for consumer in CONSUMERS {
        let headers = json!({ "event_id": "pruned", "kind": "entry", "entity": "pruned", "version": "1", "at": RECENT });
        let message = json!({ "headers": headers, "payload": "{}" });
        assert_eq!(Released.apply(database, consumer, &message).await, "applied");
        crate::faults::prune_keys(database, consumer).await;
    }
    let topic = TestTopic::create(1).await;
    topic.produce_all(records()).await;
    let command = || during_outage(database, &["hold-worker", topic.name()]);
    // The worker parks `stuck` after minutes of retries, and exits at `committed` and `crashed`.
    let last = format!(
        "handstamp.dead_letters WHERE message_key = {} AND reason = 'blocked'",
        database.bytes("crashed")
    );
    let mut worker = ChildProcess::spawn(command());
    timeout(Duration::from_mins(15), async {
        while database.count(&last).await < CONSUMERS.len() {
            if timeout(Duration::from_millis(500), worker.wait(TIMEOUT)).await.is_ok() {
                worker = ChildProcess::spawn(command());
            }
        }
    })
    .await
    .unwrap_or_else(|_| panic!("`crashed` holds no key: {}", worker.output()));
    wait_until_consumed(database, &topic, 1).await;
    worker.signal(Signal::Terminate);
    assert!(worker.wait(TIMEOUT).await.success(), "{}", worker.output());
    topic.delete().await;

    for consumer in CONSUMERS {
        for (command, key) in [("dlq cancel", "stopped"), ("dlq drop --yes", "retrying-dropped")] {
            let id = database.first_row_of_key(consumer, key).await;
            run(Released.cli_on(database, &format!("{command} {id}"))).await;
        }
    }
}

/// `debits` has the default order, and `card-debits` has `order = key`.
pub async fn hold_keys_in_doubt(database: &Database) {
    let topic = TestTopic::create(1).await;
    let record = |id| Record::new("{}").key("unanswered").header("event_id", id);
    topic.produce_all(["unanswered", "after-unanswered"].map(record)).await;
    let worker = Server::start(during_outage(database, &["debit-worker", topic.name()])).await;
    wait_until_consumed(database, &topic, 1).await;
    worker.stop().await;
    topic.delete().await;
}

pub async fn leave_waiting_jobs(database: &Database) {
    let errand = async |arguments: &str| {
        run(Released.service(database, &[vec!["errand"], arguments.split(' ').collect()].concat())).await
    };
    let worker = Server::start(during_outage(database, &["errand-worker"])).await;
    database.wait_for_count("handstamp.timers WHERE schedule = 'every 172800000'", 1).await;
    // The job of the period that this makes due fails.
    database
        .execute(
            "UPDATE handstamp.timers SET next_ms = next_ms - 172800000 WHERE schedule = 'every 172800000'",
        )
        .await;
    for id in ["postponed", "refused"] {
        errand(&format!("submit errands {id} first {id}")).await;
        errand(&format!("submit errands after-{id} second {id}")).await;
    }
    for id in ["refused-1", "refused-2"] {
        errand(&format!("submit tolls {id} toll")).await;
    }
    for (rows, count) in [
        (format!("{} AND reason = 'failed'", Database::open_rows("backups")), 1),
        (Database::open_rows("apologies"), 1),
        (format!("{} AND replay_at > parked_at + {}", Database::open_rows("errands"), database.hour()), 1),
        ("handstamp.consumers WHERE name = 'tolls' AND slowed_build IS NOT NULL".to_owned(), 1),
    ] {
        database.wait_for_count(&rows, count).await;
    }
    worker.stop().await;
    errand("submit tolls paused toll").await;

    let message = json!({ "headers": { "event_id": "registering" }, "payload": r#""first""# });
    assert_eq!(Released.apply(database, "copies", &message).await, "applied");
    for job in [
        "submit copies twice first a",
        "submit copies twice second a",
        "delay copies timed first",
        "submit copies timed second",
    ] {
        errand(job).await;
    }
    assert_eq!(database.count(&Database::open_rows("copies")).await, 3);
}
