//! Outbox events for destinations other than Kafka.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use handstamp::sink::{NewEvent, RefusalScope, Sent, Sink};
use handstamp::{
    BoxError, Effects, Inbox, Json, Kafka, Message, PublishError, Publisher, Record, Warning, Worker, apply,
    idempotent,
};
use handstamp_inbox::outbox::{LockedEvents, NotLocked, Round};
use handstamp_tests::{Running, kafka_brokers, unique};
use serde_json::json;
use sqlx::Postgres;

use crate::both_databases::{Fixture, on_both, until};
use crate::console_server::ConsoleServer;

enum Fault {
    Error,
    Panic,
    NoResults,
    Hang,
}

#[derive(Default)]
struct Broker {
    received: Vec<String>,
    faults: Vec<Fault>,
    accepts_all: bool,
}

/// Refuses payloads that start with `bad`, and leaves the rest of that batch pending.
#[derive(Clone, Default)]
struct MockSink(Arc<Mutex<Broker>>);

impl MockSink {
    fn broker(&self) -> MutexGuard<'_, Broker> {
        self.0.lock().expect("lock the broker")
    }

    async fn received(&self, count: usize) -> Vec<String> {
        until("events arrive", async || self.broker().received.len() >= count).await;
        self.broker().received.clone()
    }
}

impl Sink for MockSink {
    async fn send(&mut self, events: &[&NewEvent], _: Duration) -> Result<Vec<Sent>, BoxError> {
        let fault = self.broker().faults.pop();
        match fault {
            Some(Fault::Error) => return Err("connection refused".into()),
            Some(Fault::Panic) => panic!("a bug in the sink"),
            Some(Fault::NoResults) => return Ok(Vec::new()),
            Some(Fault::Hang) => std::future::pending().await,
            // Gives a second relay time to overlap.
            None => tokio::time::sleep(Duration::from_millis(250)).await,
        }
        let (mut broker, mut results) = (self.broker(), Vec::new());
        for event in events {
            let payload = String::from_utf8(event.payload.clone().unwrap_or_default())?;
            if payload.starts_with("bad") && !broker.accepts_all {
                results.push(Sent::Refused { error: "too large\0".into(), refused: RefusalScope::Record });
                break;
            }
            broker.received.push(payload);
            results.push(Sent::Acknowledged);
        }
        results.resize_with(events.len(), || Sent::Pending);
        Ok(results)
    }
}

/// Asks the handler to publish events, each given as destination, key and payload.
fn request(events: &[[&str; 3]]) -> Message {
    Message::builder().header("event_id", unique("event")).payload(json!(events).to_string()).build()
}

on_both! {
    #[idempotent(consumer = "orders", key = header("event_id"))]
    async fn order(Json(events): Json<Vec<[String; 3]>>, inbox: &mut Inbox<Db>) -> sqlx::Result<()> {
        for [destination, key, payload] in events {
            inbox.publish(Record::to("invoices").via(destination).key(key).payload(payload)).await?;
        }
        Ok(())
    }

    async fn published(events: &[[&str; 3]]) -> Fixture<Db> {
        let fixture = Fixture::<Db>::new().await;
        apply::<order>(&fixture.pool, &request(events)).await.expect("apply the message");
        fixture
    }

    fn worker(fixture: &Fixture<Db>) -> handstamp::WorkerBuilder<Db, ()> {
        Worker::builder(fixture.pool.clone()).consume_enqueued::<order>()
    }

    #[tokio::test]
    async fn two_workers_send_each_event_once_and_in_order() {
        let payloads: Vec<_> = (0..250).map(|number| number.to_string()).collect();
        let events: Vec<_> = payloads.iter().map(|payload| ["billing", "a", payload]).collect();
        let (fixture, sink) = (published(&events).await, MockSink::default());
        let workers = [(); 2].map(|()| Running::start(worker(&fixture).publish_to("billing", sink.clone())));
        sink.received(250).await;
        for worker in workers {
            worker.stop().await.unwrap();
        }
        assert_eq!(sink.received(250).await, payloads);
        assert_eq!(fixture.cli.json(["outbox", "list", "--json"]).await, json!([]));
    }

    #[tokio::test]
    async fn a_failing_sink_loses_nothing_and_blocks_no_other() {
        let fixture = published(&[["down", "a", "1"], ["down", "a", "2"]]).await;
        let (down, up) = (MockSink::default(), MockSink::default());
        down.broker().faults = vec![Fault::Error, Fault::Panic, Fault::NoResults, Fault::Hang];
        let worker = Running::start(worker(&fixture).publish_to("down", down.clone()).publish_to("up", up.clone()));
        until("the sink hangs", async || down.broker().faults.len() < 4).await;
        apply::<order>(&fixture.pool, &request(&[["up", "a", "3"]])).await.unwrap();
        assert_eq!(up.received(1).await, ["3"]);
        assert!(down.broker().received.is_empty());
        assert_eq!(down.received(2).await, ["1", "2"]);
        worker.stop().await.unwrap();
    }

    #[tokio::test]
    async fn a_refused_event_blocks_its_key_until_it_is_dropped_or_retried() {
        let events = [["billing", "a", "bad 1"], ["billing", "a", "2"], ["billing", "b", "bad 3"], ["billing", "c", "4"]];
        let (fixture, sink) = (published(&events).await, MockSink::default());
        apply::<order>(&fixture.pool, &request(&[["other", "a", "5"], ["kafka", "a", "6"]])).await.unwrap();
        let (cli, worker) = (&fixture.cli, Running::start(worker(&fixture).publish_to("billing", sink.clone())));
        assert_eq!(sink.received(1).await, ["4"]);
        let counts = &cli.json(["stats", "--json"]).await[0]["outbox"];
        assert_eq!([&counts["refused"], &counts["blocked"]], [2, 1]);
        let first = cli.json(["outbox", "list", "--via", "billing", "--json"]).await[0]["id"].to_string();
        let shown = cli.run(["outbox", "show", &first]).await;
        assert!(["billing", "too large", "bad 1"].iter().all(|text| shown.done().contains(text)), "{shown:?}");

        cli.run(["outbox", "drop", &first, "--yes"]).await.done();
        assert_eq!(sink.received(2).await, ["4", "2"]);
        assert!(cli.run(["outbox", "retry", "--via", "billing"]).await.done().contains("1 event(s)"));
        sink.broker().accepts_all = true;
        assert_eq!(sink.received(3).await, ["4", "2", "bad 3"]);
        worker.stop().await.unwrap();
        assert_eq!(cli.json(["stats", "--json"]).await[0]["outbox"]["pending"], 2);
    }

    #[tokio::test]
    async fn a_lease_excludes_relays_and_operators_until_it_ends() {
        let fixture = published(&[["billing", "a", "1"], ["billing", "a", "2"]]).await;
        let next = async || LockedEvents::next(&fixture.pool, "billing", &Round::default()).await.unwrap();
        let expired = next().await.unwrap();
        assert_eq!(next().await.err(), Some(NotLocked::Busy));
        fixture.execute("UPDATE handstamp.relay_leases SET expires_at = LONG_AGO").await;
        let locked = next().await.unwrap();
        expired.done(&[], &[]).await.unwrap();
        assert_eq!(next().await.err(), Some(NotLocked::Busy), "an expired holder cannot release its successor's lease");

        let [sent, unsent] = [0, 1].map(|index| locked.events[index].id);
        let dropping = fixture.cli.json(["outbox", "drop", "--via", "billing", "--all", "--yes", "--json"]);
        let (dropped, ()) = tokio::join!(dropping, async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            locked.done(&[(0, sent)], &[]).await.unwrap();
        });
        assert_eq!(dropped["events"], json!([unsent]));
    }

    #[tokio::test]
    async fn events_that_no_worker_relays_are_kept_and_reported() {
        let fixture = published(&[["typo", "a", "1"], ["kafka", "a", "2"], ["audit", "a", "3"]]).await;
        for table in ["outbox", "sink_outbox"] {
            fixture.execute(&format!("UPDATE handstamp.{table} SET written_at = LONG_AGO")).await;
        }
        let builder = worker(&fixture);
        let (health, worker) = (builder.health(), Running::start(builder));
        until("the outbox is counted", async || health.report().outbox.is_some()).await;
        let delayed = |name: &str| Warning::OutboxDelayed { destination: name.into(), events: 1 };
        assert_eq!(health.report().warnings, ["audit", "kafka", "typo"].map(delayed));
        assert_eq!(health.report().outbox.unwrap().pending, 3);
        let doctor = fixture.cli.run(["doctor"]).await.stdout;
        assert!(doctor.contains(r#"publish_to("typo""#) && doctor.contains("handstamp relay"), "{doctor}");
        let console = ConsoleServer::start(&fixture.url, &[]).await;
        console.wait_for("/", &["typo"]).await;
        console.wait_for("/outbox", &["orders typo invoices", "orders kafka invoices"]).await;
        console.stop().await;
        worker.stop().await.unwrap();
    }
}

#[idempotent(consumer = "effects", key = header("event_id"))]
fn with_effects(Json(events): Json<Vec<[String; 3]>>, fx: &mut Effects) -> Result<(), BoxError> {
    for [destination, key, payload] in events {
        fx.publish(Record::to("invoices").via(destination).key(key).payload(payload));
    }
    Ok(())
}

#[tokio::test]
async fn effects_publish_to_a_sink_only_if_they_commit() {
    let (fixture, sink) = (Fixture::<Postgres>::new().await, MockSink::default());
    let invalid =
        apply::<with_effects>(&fixture.pool, &request(&[["billing", "a", "1"], ["", "a", "2"]])).await;
    assert!(invalid.unwrap_err().to_string().contains("invalid destination"));
    apply::<with_effects>(&fixture.pool, &request(&[["billing", "a", "3"]])).await.unwrap();
    let builder = Worker::builder(fixture.pool.clone()).consume_enqueued::<with_effects>();
    let worker = Running::start(builder.publish_to("billing", sink.clone()));
    assert_eq!(sink.received(1).await, ["3"]);
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_worker_rejects_invalid_and_repeated_destinations() {
    let fixture = Fixture::<Postgres>::new().await;
    for (name, expected) in [("billing", "is taken"), ("kafka", "is taken"), ("a b", "invalid destination")] {
        let worker = Worker::builder(fixture.pool.clone())
            .consume_enqueued::<with_effects>()
            .publish_to("billing", MockSink::default())
            .publish_to(name, MockSink::default());
        let error = worker.with_graceful_shutdown(async {}).run().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_publisher_rejects_a_record_for_a_sink() {
    let publisher = Publisher::new(&Kafka::new(kafka_brokers())).unwrap();
    let result = publisher.publish(Record::to(unique("invoices")).via("billing")).await;
    std::assert_matches!(result, Err(PublishError::Invalid { .. }));
}
