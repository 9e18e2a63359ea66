//! A failing or busy outbox topic or key delays only itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use handstamp::sink::{NewEvent, RefusalScope, Sent, Sink};
use handstamp::{BoxError, Inbox, Kafka, Message, Record, apply, idempotent};
use handstamp_inbox::api::Store;
use handstamp_ops::outbox::OutboxRelay;
use handstamp_tests::{TestTopic, unique};
use rdkafka::mocking::MockCluster;
use sqlx::Pool;
use tokio::sync::watch;

use crate::both_databases::{Fixture, on_both, until};
use handstamp_inbox::outbox;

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
    /// Any call with its event 2 fails as a whole.
    Unanswered,
    /// Each call takes 20 ms for each of its events.
    Distant,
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
        let bad = events.iter().filter(|event| event.topic == "bad").count();
        if matches!(self.broker().fault, Fault::Distant) {
            tokio::time::sleep(Duration::from_millis(20) * u32::try_from(bad)?).await;
        }
        let mut broker = self.broker();
        let capacity = match broker.fault {
            Fault::Error => 0,
            Fault::Unanswered if events.iter().any(|event| event.topic == "bad" && event.event_id == "2") => {
                0
            }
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
    async fn a_busy_key_delays_neither_another_topic_nor_another_key() {
        for destination in ["billing", "kafka"] {
            let fixture = registered().await;
            // The last event has another key, in the same shard.
            write(&fixture, destination, "bad", 4_001, "n / 4001 * 64").await;
            write(&fixture, destination, "good", 1, "0").await;
            let (sink, _stop) = start(&fixture.pool, destination, Fault::Distant);
            sink.expect("good", 1).await;
            until("the other key's event arrives", async || sink.broker().received["bad"].contains(&4_001)).await;
            let received = sink.broker().received["bad"].clone();
            assert!(received.iter().position(|&id| id == 4_001) < Some(50), "{received:?}");

            // A second relay takes turns with the first.
            sink.broker().fault = Fault::None;
            let (_stop_second, stopping) = watch::channel(false);
            tokio::spawn(handstamp_ops::tasks::run(OutboxRelay::new(&fixture.pool, destination, sink.clone()), stopping));
            until("the backlog arrives", async || sink.broker().received["bad"].len() >= 4_001).await;
            assert!(sink.broker().received["bad"].iter().copied().filter(|&id| id != 4_001).eq(1..=4_000));
        }
    }

    #[tokio::test]
    async fn an_event_without_an_answer_blocks_only_its_key_and_is_named() {
        for destination in ["billing", "kafka"] {
            let fixture = registered().await;
            // The last event has the second one's key.
            write(&fixture, destination, "bad", 53, "n % 51").await;
            let (sink, _stop) = start(&fixture.pool, destination, Fault::Unanswered);
            let list = async || fixture.cli.json(["outbox", "list", "--json"]).await;
            let left = async || list().await.as_array().map(Vec::len);
            until("only its key is left", async || left().await == Some(2)).await;
            // Only answers between its failures rule out an outage.
            until("the event is held back", async || {
                write(&fixture, destination, "bad", 1, "99").await;
                list().await[0]["state"] == "refused"
            })
            .await;
            until("the other events arrive", async || left().await == Some(2)).await;
            let events = list().await;
            assert_eq!([&events[0]["event_id"], &events[1]["state"]], ["2", "blocked"]);
            let error = events[0]["error"].as_str().unwrap();
            assert!(error.contains("does not answer") && error.contains("timed out"), "{error}");

            sink.broker().fault = Fault::None;
            fixture.cli.run(["outbox", "retry", "--topic", "bad"]).await.done();
            until("its key arrives", async || sink.broker().received["bad"].contains(&53)).await;
            assert!(sink.broker().received["bad"].ends_with(&[2, 53]));
        }
    }

    #[tokio::test]
    async fn an_outage_refuses_no_event() {
        for destination in ["billing", "kafka"] {
            let fixture = registered().await;
            write(&fixture, destination, "bad", 300, &format!("n % {KEYS}")).await;
            let (sink, _stop) = start(&fixture.pool, destination, Fault::Error);
            until("every key has been tried", async || sink.broker().failed_calls > KEYS + 2).await;
            assert_eq!(outbox::depths(&fixture.pool).await.unwrap()[destination].refused, 0);
            sink.broker().fault = Fault::None;
            sink.expect("bad", 300).await;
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
