//! A failing or slow outbox topic delays only itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use handstamp::sink::{NewEvent, RefusalScope, Sent, Sink};
use handstamp::{BoxError, Inbox, Kafka, Message, Record, apply, idempotent};
use handstamp_inbox::store::{Store, outbox};
use handstamp_ops::outbox::OutboxRelay;
use handstamp_tests::{TestTopic, unique};
use rdkafka::mocking::MockCluster;
use sqlx::Pool;
use tokio::sync::watch;

use crate::both_databases::{Fixture, on_both, until};

const KEYS: usize = 7;

/// How the broker treats the topic `bad`.
#[derive(Clone, Copy, Debug, Default)]
enum Fault {
    #[default]
    None,
    Refused(RefusalScope),
    Unconfirmed,
    /// Any call with the topic fails as a whole.
    Error,
    /// A call with more of its events than this fails as a whole.
    Slow(usize),
}

#[derive(Default)]
struct Broker {
    fault: Fault,
    /// The event IDs of each topic, in the order of their arrival.
    received: BTreeMap<String, Vec<usize>>,
    failed_calls: usize,
}

#[derive(Clone, Default)]
struct FaultySink(Arc<Mutex<Broker>>);

impl FaultySink {
    fn broker(&self) -> MutexGuard<'_, Broker> {
        self.0.lock().expect("lock the broker")
    }

    /// Waits for a topic's events, and checks that each arrived once and in the order of its key.
    async fn expect(&self, topic: &str, count: usize) {
        let received = || self.broker().received.get(topic).cloned().unwrap_or_default();
        until("the topic's events arrive", async || received().len() >= count).await;
        let (mut received, mut expected) = (received(), (1..=count).collect::<Vec<_>>());
        received.sort_by_key(|number| number % KEYS);
        expected.sort_by_key(|number| number % KEYS);
        assert_eq!(received, expected);
    }
}

impl Sink for FaultySink {
    async fn send(&mut self, events: &[&NewEvent], _: Duration) -> Result<Vec<Sent>, BoxError> {
        let (mut broker, bad) = (self.broker(), events.iter().filter(|event| event.topic == "bad").count());
        let capacity = match broker.fault {
            Fault::Error => 0,
            Fault::Slow(capacity) => capacity,
            _ => usize::MAX,
        };
        if bad > capacity {
            broker.failed_calls += 1;
            return Err("timed out".into());
        }
        let mut results = Vec::new();
        for event in events {
            results.push(match (broker.fault, &*event.topic) {
                (Fault::Refused(refused), "bad") => Sent::Refused { error: "no route".into(), refused },
                (Fault::Unconfirmed, "bad") => Sent::Unknown("timed out".into()),
                _ => {
                    broker.received.entry(event.topic.clone()).or_default().push(event.event_id.parse()?);
                    Sent::Acknowledged
                }
            });
        }
        Ok(results)
    }
}

/// Runs a relay until the result is dropped.
fn start<DB: Store>(pool: &Pool<DB>, destination: &str, fault: Fault) -> (FaultySink, watch::Sender<bool>) {
    let (sink, (stop, stopping)) = (FaultySink::default(), watch::channel(false));
    sink.broker().fault = fault;
    tokio::spawn(handstamp_ops::tasks::run(OutboxRelay::new(pool, destination, sink.clone()), stopping));
    (sink, stop)
}

on_both! {
    #[idempotent(consumer = "orders", key = header("event_id"))]
    async fn order(inbox: &mut Inbox<Db>) -> sqlx::Result<()> {
        inbox.publish(Record::to("unused").via("unused")).await.map(drop)
    }

    async fn registered() -> Fixture<Db> {
        let fixture = Fixture::<Db>::new().await;
        apply::<order>(&fixture.pool, &Message::builder().header("event_id", "1").build()).await.expect("apply");
        fixture.execute("DELETE FROM handstamp.sink_outbox").await;
        fixture
    }

    /// Writes events with the IDs 1 to `count`. `key` is an SQL expression of the ID `n`.
    async fn write(fixture: &Fixture<Db>, destination: &str, topic: &str, count: usize, key: &str) {
        let is_postgres = <Db as sqlx::Database>::NAME == "PostgreSQL";
        let (table, column, value) = match destination {
            "kafka" if is_postgres => ("outbox", "shard,", format!("({key}) % 64,")),
            "kafka" => ("outbox", "", String::new()),
            sink => ("sink_outbox", "destination,", format!("'{sink}',")),
        };
        let bytes = if is_postgres { "bytea" } else { "blob" };
        let insert = format!(
            "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})
             INSERT INTO handstamp.{table} ({column} consumer, event_id, topic, message_key, headers)
             SELECT {value} (SELECT id FROM handstamp.consumers), n, '{topic}',
                    CAST(CAST({key} AS text) AS {bytes}), CAST('' AS {bytes})
             FROM numbers"
        );
        fixture.execute(&insert).await;
    }

    #[tokio::test]
    async fn a_backlog_of_200_000_failing_events_does_not_block_another_topic() {
        for destination in ["billing", "kafka"] {
            let fixture = registered().await;
            write(&fixture, destination, "bad", 200_000, "n").await;
            let [topic, record] = [RefusalScope::Topic, RefusalScope::Record].map(Fault::Refused);
            for fault in [Fault::Unconfirmed, Fault::Error, topic, record] {
                write(&fixture, destination, "good", 300, &format!("n % {KEYS}")).await;
                let (sink, stop) = start(&fixture.pool, destination, fault);
                sink.expect("good", 300).await;
                stop.send_replace(true);
                stop.closed().await;
            }
        }
    }

    #[tokio::test]
    async fn a_topic_that_recovers_keeps_the_order_of_its_keys() {
        let faults = [Fault::Unconfirmed, Fault::Error, Fault::Refused(RefusalScope::Topic)];
        let cases = faults.into_iter().flat_map(|fault| ["billing", "kafka"].map(|name| (name, fault)));
        futures_util::future::join_all(cases.map(async |(destination, fault)| {
            let fixture = registered().await;
            for topic in ["bad", "good"] {
                write(&fixture, destination, topic, 300, &format!("n % {KEYS}")).await;
            }
            let (sink, _stop) = start(&fixture.pool, destination, fault);
            sink.expect("good", 300).await;
            sink.broker().fault = Fault::None;
            sink.expect("bad", 300).await;
        }))
        .await;
    }

    #[tokio::test]
    async fn a_sink_that_cannot_send_a_full_round_gets_smaller_ones() {
        for destination in ["billing", "kafka"] {
            let fixture = registered().await;
            write(&fixture, destination, "bad", 200, &format!("n % {KEYS}")).await;
            let (sink, _stop) = start(&fixture.pool, destination, Fault::Slow(100));
            sink.expect("bad", 200).await;
            assert!(sink.broker().failed_calls <= 2);
        }
    }

    #[tokio::test]
    async fn kafka_sends_past_a_topic_whose_leader_is_unreachable() {
        let cluster = MockCluster::new(2).unwrap();
        for (topic, leader) in [("good", 1), ("bad", 2)] {
            cluster.create_topic(topic, 1, 1).unwrap();
            cluster.partition_leader(topic, 0, Some(leader)).unwrap();
        }
        cluster.broker_down(2).unwrap();
        let fixture = registered().await;
        write(&fixture, "kafka", "bad", 8_000, "n").await;
        write(&fixture, "kafka", "good", 100, "n").await;
        let worker = handstamp::Worker::builder(fixture.pool.clone()).kafka(Kafka::new(cluster.bootstrap_servers()));
        let worker = handstamp_tests::Running::start(worker.consume_enqueued::<order>());
        let left = async || outbox::depth(&fixture.pool).await.unwrap().events;
        until("the reachable topic is sent", async || left().await == 8_000).await;
        cluster.broker_up(2).unwrap();
        until("the other topic is sent", async || left().await == 0).await;
        worker.stop().await.unwrap();
    }

    #[tokio::test]
    async fn relay_once_sends_past_a_missing_topic() {
        let (fixture, topic, missing) = (registered().await, TestTopic::create(1).await, unique("missing"));
        write(&fixture, "kafka", &missing, 100_000, "n").await;
        write(&fixture, "kafka", topic.name(), 100, "n").await;
        let run = crate::runner::CliRunner::on(&fixture.url).and_kafka().run(["relay", "--once"]).await;
        assert!(run.stderr.contains("100000 event(s) are left"), "{run:?}");
        assert_eq!(topic.read_all().await.len(), 100);
    }
}
