//! Two services share an outbox, and use different Kafka clusters.

use std::time::Duration;

use handstamp::{Health, Inbox, Kafka, Message, Outbox, Record, Timer, Worker, apply, idempotent};
use handstamp_tests::{Proxy, Running, TestTopic, kafka_brokers};
use rdkafka::mocking::MockCluster;

use crate::both_databases::{Fixture, on_both, until};

on_both! {
    #[idempotent(consumer = "billing", key = header("event_id"))]
    async fn bill(handstamp::Text(topic): handstamp::Text, inbox: &mut Inbox<Db>) -> sqlx::Result<()> {
        inbox.publish(Record::to(topic).key("handler")).await.map(drop)
    }

    fn shop(fixture: &Fixture<Db>) -> (Outbox, Running) {
        let mut worker = Worker::builder(fixture.pool.clone()).kafka(Kafka::new(kafka_brokers()));
        (worker.outbox(), Running::start(worker))
    }

    async fn billing(fixture: &Fixture<Db>, brokers: &str) -> (Outbox, Health, Running) {
        let mut worker = Worker::builder(fixture.pool.clone()).kafka(Kafka::new(brokers)).consume_enqueued::<bill>();
        let (outbox, health, running) = (worker.outbox(), worker.health(), Running::start(worker));
        until("it has started", async || health.is_serving()).await;
        (outbox, health, running)
    }

    /// Writes an event from the application, from a timer and from a handler.
    async fn publish_three(fixture: &Fixture<Db>, outbox: &Outbox, topic: &TestTopic) {
        let connection = &mut *fixture.pool.acquire().await.expect("the database answers");
        outbox.publish(connection, Record::to(topic.name()).key("application")).await.expect("the database answers");
        outbox.schedule(connection, Timer::after(Duration::ZERO, Record::to(topic.name()).key("timer"))).await.expect("the database answers");
        let message = Message::builder().header("event_id", "1").payload(topic.name()).build();
        apply::<bill>(&fixture.pool, &message).await.expect("the database answers");
    }

    async fn publish_own(fixture: &Fixture<Db>, outbox: &Outbox, topic: &TestTopic, count: usize) {
        outbox.publish(&mut *fixture.pool.acquire().await.expect("the database answers"), Record::to(topic.name()).key("own")).await.expect("the database answers");
        until("its own event is sent", async || topic.read_all().await.len() >= count).await;
    }

    /// Waits until a relay has refused the three events, and returns the list.
    async fn until_refused(fixture: &Fixture<Db>, topic: &TestTopic) -> String {
        until("they are refused", async || {
            assert!(topic.read_all().await.iter().all(|record| record.key.as_deref() == Some(b"own")), "an event went astray");
            let listed = fixture.cli.run(["outbox", "list", "--refused", "--json"]).await.stdout;
            listed.matches("was written for the Kafka cluster").count() == 3
        })
        .await;
        fixture.cli.run(["outbox", "list", "--refused", "--json"]).await.stdout
    }

    #[tokio::test]
    async fn another_clusters_events_wait_until_an_operator_reroutes_them() {
        let (fixture, topic, other) = (Fixture::<Db>::new().await, TestTopic::create(1).await, MockCluster::new(1).unwrap());
        let (own_outbox, shop) = shop(&fixture);
        publish_own(&fixture, &own_outbox, &topic, 1).await;
        let (outbox, health, billing) = billing(&fixture, &other.bootstrap_servers()).await;
        until("it knows its cluster", async || health.report().problems.iter().any(|problem| problem.to_string().contains("reroute"))).await;
        publish_three(&fixture, &outbox, &topic).await;
        billing.stop().await.unwrap();
        let refused = until_refused(&fixture, &topic).await;
        publish_own(&fixture, &own_outbox, &topic, 2).await;

        fixture.cli.paste(&refused, "handstamp outbox reroute", "").await.done();
        until("they are sent", async || topic.read_all().await.len() == 5).await;
        shop.stop().await.unwrap();
    }

    #[tokio::test]
    async fn a_line_break_in_an_address_strands_no_event() {
        let (fixture, topic) = (Fixture::<Db>::new().await, TestTopic::create(1).await);
        // Neither worker runs, so each event names an address.
        for (key, address) in [("own", kafka_brokers()), ("other", "other.invalid:9092".to_owned())] {
            let mut worker = Worker::builder(fixture.pool.clone()).kafka(Kafka::new(format!("{address}\n")));
            let connection = &mut *fixture.pool.acquire().await.unwrap();
            worker.outbox().publish(connection, Record::to(topic.name()).key(key)).await.unwrap();
        }
        let (_, shop) = shop(&fixture);
        until("its own event is sent", async || !topic.read_all().await.is_empty()).await;
        let refused = async || fixture.cli.run(["outbox", "list", "--refused", "--json"]).await.stdout;
        until("the other is refused", async || refused().await.contains("was written for")).await;
        fixture.cli.paste(&refused().await, "handstamp outbox reroute", "").await.done();
        until("both are sent", async || topic.read_all().await.len() >= 2).await;
        shop.stop().await.unwrap();
    }

    #[tokio::test]
    async fn a_service_whose_broker_is_silent_keeps_its_events_until_that_answers() {
        let (fixture, topic, broker) = (Fixture::<Db>::new().await, TestTopic::create(1).await, Proxy::listen().await);
        let (_, shop) = shop(&fixture);
        let (outbox, _, billing) = billing(&fixture, &format!("127.0.0.1:{}", broker.port())).await;
        publish_three(&fixture, &outbox, &topic).await;
        until_refused(&fixture, &topic).await;

        // The address turns out to lead to the same cluster.
        let brokers = kafka_brokers();
        let (host, port) = brokers.rsplit_once(':').unwrap();
        broker.redirect_to(host, port.parse().unwrap());
        until("they are sent", async || topic.read_all().await.len() == 3).await;
        billing.stop().await.unwrap();
        shop.stop().await.unwrap();
    }
}
