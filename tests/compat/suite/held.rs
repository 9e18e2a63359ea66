//! The current build continues the retries, rescued messages, pause, readers and application events of a release.

use anyhow::ensure;
use handstamp_tests::{ChildProcess, TestTopic, eventually};
use serde_json::json;

use crate::harness::TIMEOUT;
use crate::harness::broker::Broker;
use crate::harness::build::Build::{Current, Released};
use crate::harness::build::Server;
use crate::harness::database::{Database, Dialect};
use crate::harness::events::Event;
use crate::harness::release::Release;

on_both_databases! { since V0_1_2:
    only_ended_retries_need_an_operator,
    scheduled_retries_run_without_an_operator,
    new_messages_wait_for_blocked_and_rescued_ones,
    pause_lasts_until_resumed,
    reader_resumes_at_its_bookmark,
    queue_still_belongs_to_its_reader,
    application_events_are_sent,
}

/// An upgraded fixture, with new topics and empty queues.
struct Upgraded {
    database: Database,
    input: TestTopic,
    output: TestTopic,
    broker: Broker,
}

impl Upgraded {
    async fn new(release: Release, dialect: Dialect) -> Self {
        let database = Database::from_fixture(release, dialect).await;
        let (input, output) = (TestTopic::create(1).await, TestTopic::create(1).await);
        database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", output.name())).await;
        Self { database, input, output, broker: Broker::new() }
    }

    async fn worker(&self) -> Server {
        Current.held_worker(&self.database, &self.input, &self.broker).await
    }

    async fn wait_for_held_messages(&self) {
        let open = "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
            WHERE closed_at IS NULL AND name IN ('balances', 'shipments', 'deposits', 'parcels')";
        self.database.wait_for_count(open, 0).await;
    }

    /// Returns the rest of each idempotency key with this prefix that the current build applied, in order.
    async fn applied(&self, prefix: &str) -> Vec<String> {
        let keys = self.database.applied(Current, prefix).await;
        keys.iter().map(|key| key[prefix.len()..].to_owned()).collect()
    }
}

async fn only_ended_retries_need_an_operator(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    for (event, has_ended) in
        [("balances-1", false), ("parcels-1", false), ("bounced", false), ("expired", true)]
    {
        let shown =
            Current.cli_json(&database, &format!("dlq show {}", database.dead_letter(event).await)).await;
        assert_eq!(shown["needs_operator"], has_ended, "{shown}");
        assert_eq!(shown["retry_at"].is_null(), has_ended, "{shown}");
    }
}

/// The topic of the Kafka records no longer exists, and no new message arrives.
async fn scheduled_retries_run_without_an_operator(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let worker = upgraded.worker().await;
    upgraded.wait_for_held_messages().await;
    worker.stop().await;

    for prefix in ["balances:balances-", "deposits:deposits-"] {
        let mut applied = upgraded.applied(prefix).await;
        if release >= Release::V0_2_0 {
            assert_eq!(applied, ["1", "2", "3"], "{prefix}");
        } else {
            // The release let the third event overtake these, and gave them no order.
            applied.sort();
            assert_eq!(applied, ["1", "2"], "{prefix}");
        }
    }
    for prefix in ["shipments:shipments-", "parcels:parcels-"] {
        assert_eq!(upgraded.applied(prefix).await, ["1", "2", "3"], "{prefix}");
    }
    assert_eq!(upgraded.applied("balances:keyless").await.len(), 1);
    assert_eq!(upgraded.applied("quotes").await.len(), 0, "its retries had ended");
}

/// Holds only while this build derives the same order keys as the release.
async fn new_messages_wait_for_blocked_and_rescued_ones(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let Upgraded { database, broker, .. } = &upgraded;
    // Nothing is due until the new messages have had their chance to overtake.
    database.postpone(1).await;
    broker.publish("parcels", &Event::new("parcels", "parcels-4").queued("a"));
    for queue in ["deposits", "parcels"] {
        broker.publish(queue, &Event::new(queue, "rescued-3").queued("b"));
        broker.publish(queue, &Event::new(queue, "unrelated").queued("c"));
    }
    let worker = upgraded.worker().await;
    database.wait_for_count("applied WHERE idempotency_key LIKE '%:unrelated'", 2).await;
    worker.stop().await;

    database.postpone(-1).await;
    let worker = upgraded.worker().await;
    broker.wait_until_acknowledged().await;
    upgraded.wait_for_held_messages().await;
    worker.stop().await;

    assert_eq!(upgraded.applied("parcels:parcels-").await, ["1", "2", "3", "4"]);
    for prefix in ["deposits:rescued-", "parcels:rescued-"] {
        assert_eq!(upgraded.applied(prefix).await, ["1", "2", "3"], "{prefix}");
    }
}

/// The paused consumer has one job, which the application enqueued.
async fn pause_lasts_until_resumed(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let worker = upgraded.worker().await;
    upgraded.wait_for_held_messages().await;
    eventually(TIMEOUT, async || {
        let ready = worker.get("/readyz").await;
        ensure!(ready.status == 503 && ready.body.contains(r#""problem":"paused""#), "{}", ready.body);
        Ok(())
    })
    .await;
    assert_eq!(upgraded.applied("audits").await.len(), 0, "the job ran during the pause");

    Current.cli_json(&upgraded.database, "consumers resume audits").await;
    upgraded.database.wait_for_count("applied WHERE idempotency_key LIKE 'audits:%'", 1).await;
    worker.stop().await;
}

async fn reader_resumes_at_its_bookmark(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let _worker = upgraded.worker().await;
    let expected = json!({ "group": "readers", "bookmark": Released.label() });
    assert_eq!(upgraded.broker.demand("deposits").await, expected);
}

async fn queue_still_belongs_to_its_reader(release: Release, dialect: Dialect) {
    let Upgraded { database, input, broker, .. } = &Upgraded::new(release, dialect).await;
    // The worker's `deposits` then is a second consumer of the queue.
    database
        .execute("UPDATE handstamp.consumers SET name = 'first', handler = 'first' WHERE name = 'deposits'")
        .await;
    Current.cli_json(database, "consumers admit deposits").await;
    let mut worker =
        ChildProcess::spawn(Current.service(database, &["held-worker", input.name(), broker.path()]));
    let (status, output) = (worker.wait(TIMEOUT).await, worker.output());
    assert!(!status.success() && output.contains("consumer `first` already reads"), "{status}: {output}");
}

async fn application_events_are_sent(release: Release, dialect: Dialect) {
    let upgraded = Upgraded::new(release, dialect).await;
    let Upgraded { database, output, broker, .. } = &upgraded;
    let [for_kafka, for_sink] = ["outbox", "sink_outbox"]
        .map(|table| format!("handstamp.{table} WHERE consumer = 0 AND event_id NOT LIKE 'sql-%'"));
    let kafka_id = database.column("event_id", &for_kafka).await.pop().expect("an event for Kafka");
    let sink_id = database.column("event_id", &for_sink).await.pop().expect("an event for the sink");
    let worker = upgraded.worker().await;
    database.wait_for_count(&for_kafka, 0).await;
    database.wait_for_count(&for_sink, 0).await;
    worker.stop().await;

    let id = ("event_id".into(), Some(kafka_id.into()));
    let sent = output.read_all().await.into_iter().find(|record| record.headers.contains(&id));
    let sent = sent.expect("the event was published under its id");
    assert_eq!((sent.key, sent.payload), (Some("customer".into()), Some("opened".into())));
    let headers = json!({ "kind": "news" });
    let expected = json!({ "event_id": sink_id, "topic": "news", "key": "customer", "payload": "opened", "headers": headers });
    assert_eq!(broker.sent(), [expected]);
}
