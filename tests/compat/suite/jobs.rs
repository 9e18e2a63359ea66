//! The current build continues the jobs, timers, replies, group bookmarks, erasures and outbox route of a release.

use std::collections::BTreeSet;

use handstamp_tests::{TestTopic, kafka_brokers};
use serde_json::{Value, json};

use crate::harness::broker::Broker;
use crate::harness::build::Build::{Current, Released};
use crate::harness::build::{Server, run};
use crate::harness::database::{Database, Dialect};
use crate::harness::events::{Event, plan};
use crate::harness::plain_sql::PAYLOADS;
use crate::harness::release::Release;
use crate::harness::requests::{Request, request_samples};

on_both_databases! { since V0_1_3:
    jobs_run_once_and_timers_wait,
    timers_fire_once,
    named_timers_can_be_cancelled,
    named_timers_can_be_replaced,
    derived_timer_ids_are_unchanged,
    each_group_resumes_at_its_bookmark,
    stored_replies_are_replayed,
    other_requests_with_a_stored_key_are_refused,
    erased_reply_stays_gone,
    erasure_and_expiry_last,
    outbox_keeps_its_route,
}

on_both_databases! { since V0_1_4:
    replies_can_be_erased_by_caller,
}

const SUBMITTED: &str = "reminders:submitted tenant=north priority=high";
const TIMERS: usize = 8;
/// The reminders' and deadlines' timers.
const SINGLE_TIMERS: &str =
    "handstamp.timers WHERE schedule IS NULL AND event_id NOT LIKE 'sql-%' AND event_id <> 'timed'";
const OPEN_JOBS: &str = "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
    WHERE closed_at IS NULL AND name = 'reminders'";

/// An upgraded fixture, with a new topic for its waiting events, and empty queues.
struct Upgraded {
    database: Database,
    output: TestTopic,
    broker: Broker,
}

impl Upgraded {
    async fn new(release: Release, dialect: Dialect) -> Self {
        let database = Database::from_fixture(release, dialect).await;
        let output = TestTopic::create(1).await;
        database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", output.name())).await;
        Self { database, output, broker: Broker::new() }
    }

    async fn worker(&self) -> Server {
        Current.job_worker(&self.database, &self.broker, "east").await
    }

    /// Runs a worker until it has fired a new timer, which it would not do before an older one that is due.
    async fn run_pending(&self, id: &str) {
        self.broker.publish("readings", &Event::new("readings", id).queued("a"));
        let worker = self.worker().await;
        self.database.wait_for_count(&format!("applied WHERE idempotency_key = 'reminders:{id}'"), 1).await;
        for rows in [OPEN_JOBS, "handstamp.outbox", "handstamp.sink_outbox WHERE destination = 'alerts'"] {
            self.database.wait_for_count(rows, 0).await;
        }
        worker.stop().await;
    }

    async fn reminders(&self) -> Vec<String> {
        let mut effects = self.database.applied(Current, "reminders:").await;
        effects.sort();
        effects
    }

    async fn timer_ids(&self, filter: &str) -> BTreeSet<String> {
        let from = format!("{SINGLE_TIMERS} AND {filter}");
        self.database.column("event_id", &from).await.into_iter().collect()
    }

    async fn assert_no_request_ran(&self) {
        for consumer in ["bookings", "tickets"] {
            assert_eq!(self.database.applied(Current, consumer).await, Vec::<String>::new());
        }
    }
}

async fn jobs_run_once_and_timers_wait(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    upgraded.run_pending("new-1").await;
    upgraded.run_pending("new-2").await;
    assert_eq!(upgraded.reminders().await, ["reminders:new-1", "reminders:new-2", SUBMITTED]);
    assert_eq!(upgraded.database.count(SINGLE_TIMERS).await, TIMERS);
}

async fn timers_fire_once(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let Upgraded { database, output, broker } = &upgraded;
    let (topic, for_kafka) = (output.name(), "consumer = 0 AND destination <> 'alerts'");
    database.execute(&format!("UPDATE handstamp.timers SET topic = '{topic}' WHERE {for_kafka}")).await;
    database.execute("UPDATE handstamp.timers SET due_ms = due_ms - 86400000 WHERE schedule IS NULL").await;
    let mut ids = Vec::new();
    for (payload, name) in [("named", "name IS NOT NULL"), ("unnamed", "name IS NULL")] {
        let kafka_id = upgraded.timer_ids(&format!("{name} AND {for_kafka}")).await.pop_first();
        let sink_id = upgraded.timer_ids(&format!("{name} AND destination = 'alerts'")).await.pop_first();
        ids.push((payload, kafka_id.expect("a timer for Kafka"), sink_id.expect("a timer for the sink")));
    }
    upgraded.run_pending("new-1").await;
    upgraded.run_pending("new-2").await;

    assert_eq!(database.count(SINGLE_TIMERS).await, 0);
    let expected = [
        "reminders:application",
        "reminders:named tenant=north priority=low",
        "reminders:new-1",
        "reminders:new-2",
        "reminders:postponed tenant=south attempt=2",
        SUBMITTED,
        "reminders:unnamed tenant=north",
    ];
    assert_eq!(upgraded.reminders().await, expected);

    let (mut records, sent) = (output.read_all().await, broker.sent());
    records.retain(|record| record.headers.contains(&("kind".into(), Some("deadline".into()))));
    assert_eq!((records.len(), sent.len()), (2, 2), "{sent:?}");
    for (payload, kafka_id, sink_id) in ids {
        let record = records.iter().find(|record| record.payload == Some(payload.into())).expect(payload);
        assert_eq!(record.key, Some("customer".into()));
        for (name, value) in [("event_id", &*kafka_id), ("tenant", "north")] {
            let header = (name.into(), Some(value.into()));
            assert!(record.headers.contains(&header), "{name} in {:?}", record.headers);
        }
        let headers = json!({ "kind": "deadline", "tenant": "north" });
        let expected = json!({ "event_id": sink_id, "topic": "deadlines", "key": "customer", "payload": payload, "headers": headers });
        assert!(sent.contains(&expected), "{expected} in {sent:?}");
    }
}

async fn named_timers_can_be_cancelled(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let unnamed = upgraded.timer_ids("name IS NULL").await;
    assert_eq!(run(Current.service(&upgraded.database, &["remind", "cancel"])).await, "true\ntrue\ntrue");
    assert_eq!(upgraded.timer_ids("true").await, unnamed);
}

async fn named_timers_can_be_replaced(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let released = upgraded.timer_ids("name IS NOT NULL").await;
    assert_eq!(Current.apply(&upgraded.database, "plans", &plan("second")).await, "applied");
    let named = upgraded.timer_ids("name IS NOT NULL").await;
    assert_eq!((released.len(), named.len()), (3, 3));
    assert!(named.is_disjoint(&released), "{named:?}");
}

/// Downstream consumers deduplicate by these ids.
async fn derived_timer_ids_are_unchanged(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let of_plans = "publisher = (SELECT id FROM handstamp.consumers WHERE name = 'plans')";
    let released = upgraded.timer_ids(of_plans).await;
    upgraded.database.execute("DELETE FROM handstamp.inbox; DELETE FROM handstamp.timers").await;
    assert_eq!(Current.apply(&upgraded.database, "plans", &plan("first")).await, "applied");
    assert_eq!(upgraded.timer_ids("true").await, released);
}

async fn each_group_resumes_at_its_bookmark(release: Release, dialect: Dialect) {
    let database = Upgraded::new(release, dialect).await.database;
    let (old, new) = (Released.label(), Current.label());
    // The first worker moves only the bookmark of its own group.
    for expected in [[("west", old), ("east", old)], [("east", new), ("west", old)]] {
        let broker = Broker::new();
        broker.publish("readings", &Event::new("readings", "new").queued("a"));
        let worker = Current.job_worker(&database, &broker, "east").await;
        broker.wait_until_acknowledged().await;
        worker.stop().await;

        let demand = broker.demand("readings").await;
        let lines = demand["bookmark"].as_str().expect("a bookmark").lines();
        let lines: Vec<Vec<_>> = lines.map(|line| line.split('\t').collect()).collect();
        assert_eq!(lines.len(), 3, "{demand}");
        for (fields, (group, build)) in lines.iter().zip(expected) {
            assert_eq!([fields[0], fields[fields.len() - 1]], [&format!("{build} in {group}"), group]);
            assert!(fields.len() > 2, "{group} counts as replaced: {demand}");
        }
        assert_eq!(lines[2], [&format!("{old} in retired"), "retired"]);
    }
}

async fn stored_replies_are_replayed(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let worker = upgraded.worker().await;
    for request in request_samples("stored") {
        request.assert_replayed(&worker, Released).await;
    }
    upgraded.assert_no_request_ran().await;
}

async fn other_requests_with_a_stored_key_are_refused(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let worker = upgraded.worker().await;
    for request in request_samples("stored") {
        request.assert_key_is_taken(&worker).await;
        request.assert_replayed(&worker, Released).await;
    }
    upgraded.assert_no_request_ran().await;
}

async fn erased_reply_stays_gone(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let (worker, request) = (upgraded.worker().await, Request::with_key("erased"));
    assert_eq!(request.send(&worker).await.status, 410);
    request.assert_key_is_taken(&worker).await;
    upgraded.assert_no_request_ran().await;
}

/// Holds only while this build derives the same hash of a caller as the release.
async fn replies_can_be_erased_by_caller(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let erased = Current.cli_json(&upgraded.database, "erase-results --caller grace --yes").await;
    assert_eq!([&erased["results"], &erased["without_callers"]], [&json!(1), &json!([])], "{erased}");
    let worker = upgraded.worker().await;
    for request in request_samples("stored") {
        if request.is_from("grace") {
            assert_eq!(request.send(&worker).await.status, 410);
        } else {
            request.assert_replayed(&worker, Released).await;
        }
    }
    upgraded.assert_no_request_ran().await;
}

async fn erasure_and_expiry_last(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let show = format!("dlq show {}", database.dead_letter("dropped").await);
    let shown = Current.cli_json(&database, &show).await;
    assert!(shown["erased_at"].is_string() && shown["payload"] == Value::Null, "{shown}");
    assert_eq!(Current.cli_json(&database, "dlq expire orders").await["after_seconds"], 30 * 86_400);
}

async fn outbox_keeps_its_route(release: Release, dialect: Dialect) {
    let Upgraded { database, output, .. } = &Upgraded::new(release, dialect).await;
    let waiting = database.count("handstamp.outbox").await;
    let relay = || Current.cli_on(database, &format!("relay --once --brokers {}", kafka_brokers()));

    let refused = relay().env("HANDSTAMP_KAFKA_PARTITIONER", "fnv1a").output().await.expect("start the CLI");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("outbox reroute"), "{}: {error}", refused.status);
    assert_eq!(output.read_all().await.len(), 0);

    run(relay()).await;
    let has_sql_events = release >= Release::V0_1_5 && dialect == Dialect::Postgres;
    assert_eq!(waiting, if has_sql_events { 2 + PAYLOADS.len() } else { 2 });
    assert_eq!(output.read_all().await.len(), waiting);
}
