//! Leaves a dead letter of each remaining reason, and a job in each state.

use handstamp_tests::{ChildProcess, Record, TestTopic};

use crate::during_outage;
use crate::harness::TIMEOUT;
use crate::harness::broker::Broker;
use crate::harness::build::Build::Released;
use crate::harness::build::{Server, run};
use crate::harness::database::Database;
use crate::harness::events::Event;

/// Each record has its id as its message key.
pub async fn park_records(database: &Database) {
    let topic = TestTopic::create(1).await;
    let claim = |id: &str| Event::new("claims", id).record().key(id);
    let raw = |id: &str, record: Record| record.key(id).header("event_id", id).header("to", "claims");
    topic.produce(claim("colliding")).await;
    topic.produce(Event::new("mirror", "mirrored").record().key("mirrored")).await;
    let records = [
        Record::new("{}").key("keyless").header("to", "claims"),
        raw("unreadable", Record::new("not JSON")),
        raw("deleted", Record::tombstone()),
        claim("ambiguous").header("to", "revisions"),
        raw("colliding", Record::new(r#"{"invoice":"another"}"#)),
        claim("refused"),
        Event::new("revisions", "unversioned").record().key("unversioned"),
        claim("stuck"),
        claim("committed"),
    ];
    topic.produce_all(records).await;
    // The worker parks `stuck` after minutes of retries, and then stops at `committed`.
    let mut worker = ChildProcess::spawn(during_outage(database, &["claim-worker", topic.name()]));
    assert!(!worker.wait(4 * TIMEOUT).await.success(), "{}", worker.output());
    assert_eq!(database.count(&Database::open_rows("claims")).await, 8, "{}", worker.output());
    let reset = format!("progress reset revisions --topic {} --partition 0 --to 9 --yes", topic.name());
    run(Released.cli_on(database, &format!("{reset} --brokers {}", handstamp_tests::kafka_brokers()))).await;
    topic.delete().await;
}

pub async fn crash_on_message(database: &Database) {
    let broker = Broker::new();
    broker.publish("appeals", &Event::new("appeals", "crashed").redelivered("a"));
    let command = || during_outage(database, &["appeal-worker", broker.path()]);
    for _ in 0..3 {
        run(command()).await;
    }
    let worker = Server::start(command()).await;
    broker.wait_until_acknowledged().await;
    worker.stop().await;
}

pub async fn park_late_event(database: &Database) {
    let apply = async |event: Event| Released.apply(database, "archives", &event.message()).await;
    assert_eq!(apply(Event::archived("pruned", 2020)).await, "applied");
    prune_keys(database, "archives").await;
    assert_eq!(apply(Event::archived("late", 2020)).await, "parked");
}

/// Makes a consumer's keys ten days old, and prunes them.
pub async fn prune_keys(database: &Database, consumer: &str) {
    let keys = format!("consumer = (SELECT id FROM handstamp.consumers WHERE name = '{consumer}')");
    database.execute(&format!("UPDATE handstamp.inbox SET at = at - 10 * 86400 WHERE {keys}")).await;
    run(Released.cli_on(database, &format!("prune {consumer}"))).await;
}

pub async fn reach_every_job_state(database: &Database) {
    let label = async |command, id| run(Released.service(database, &["label", command, id])).await;
    let open = Database::open_rows("labels");
    let park = async |ids: &[&'static str]| {
        let worker = Server::start(during_outage(database, &["label-worker"])).await;
        database.wait_for_count("handstamp.consumers WHERE name = 'labels'", 1).await;
        for (count, id) in (1..).zip(ids) {
            label("submit", id).await;
            database.wait_for_count(&format!("{open} AND reason <> 'stored'"), count).await;
        }
        worker.stop().await;
    };
    park(&["recovered"]).await;
    let worker = Server::start(Released.service(database, &["label-worker"])).await;
    database.wait_for_count(&open, 0).await;
    worker.stop().await;

    park(&["refused", "stopped", "retrying"]).await;
    run(Released.cli_on(database, &format!("dlq cancel {}", database.dead_letter("stopped").await))).await;
    label("submit", "running").await;
    run(during_outage(database, &["label-worker"])).await;
    for (command, id) in
        [("submit", "cancelled"), ("submit", "waiting"), ("repeat", "cron"), ("repeat", "weekly")]
    {
        label(command, id).await;
    }
    run(Released.cli_on(database, "jobs cancel --consumer labels --id cancelled --yes")).await;
}

/// Leaves a job that may have acted, whose failure job needs a verdict, and a job whose call is in flight.
pub async fn leave_calls_in_doubt(database: &Database) {
    let mut worker = ChildProcess::spawn(during_outage(database, &["wire-worker"]));
    database.wait_for_count("handstamp.failure_handlers", 2).await;
    assert_eq!(Released.submit_to(database, &["wires", "in-doubt"]).await, "accepted");
    database.wait_for_count(&format!("{} AND reason = 'unknown'", Database::open_rows("wires")), 1).await;
    assert_eq!(Released.submit_to(database, &["wires", "calling"]).await, "accepted");
    assert!(worker.wait(TIMEOUT).await.success(), "{}", worker.output());
}
