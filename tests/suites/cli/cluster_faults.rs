//! A request that times out is reported with what the cluster can tell, by workers, the relay and the CLI alike.

use std::future::pending;
use std::net::TcpListener;
use std::time::Duration;

use anyhow::ensure;
use handstamp::{Kafka, Outbox, Record, Worker};
use handstamp_ops::Intervals;
use handstamp_tests::{
    KafkaCluster, Logs, PrivateKafka, Proxy, Running, TestDatabase, TestTopic, eventually, unique,
};

use crate::runner::{CONSUMER, CliRunner, credit, migrated, register};

const SOON: Duration = Duration::from_secs(90);

/// A consumer of one topic, and a relay.
struct Service {
    database: TestDatabase,
    cli: CliRunner,
    topic: String,
    logs: Logs,
    _relay: Running,
}

impl Service {
    async fn start(brokers: &str, topic: &str) -> Self {
        let (database, group, logs) = (migrated().await, unique("group"), Logs::capture());
        register(database.pool(), r#"header("event_id")"#, &group, topic).await.unwrap();
        let builder = || Worker::builder(database.pool().clone()).kafka(Kafka::new(brokers));
        let mut relay = builder();
        let _relayed = relay.outbox();
        let intervals = Intervals { inspect: Duration::from_secs(1), ..Intervals::default() };
        let worker = builder().intervals(intervals).group_for::<credit>(&group).consume::<credit>(topic);
        // Whether a worker's first check gets an answer is a race in the client. If not, its error must have the cause.
        tokio::spawn(async move {
            let ended = worker.with_graceful_shutdown(pending()).run().await;
            tracing::error!(group, "the worker has exited: {ended:?}");
        });
        let cli = CliRunner::on(&database.url()).and_brokers(brokers);
        Self { database, cli, topic: topic.to_owned(), logs, _relay: Running::start(relay) }
    }

    async fn publish(&self) {
        let mut transaction = self.database.pool().begin().await.unwrap();
        Outbox::without_relay().publish(&mut transaction, Record::to(&self.topic)).await.unwrap();
        transaction.commit().await.unwrap();
    }

    /// Waits for a line that has all of these.
    async fn logs(&self, facts: &[&str]) {
        eventually(SOON, async || {
            let lines = self.logs.with("");
            ensure!(lines.iter().any(|line| has_all(line, facts)), "no line has {facts:?}: {lines:#?}");
            Ok(())
        })
        .await;
    }

    async fn doctor_finds(&self, facts: &[&str]) {
        let run = self.cli.run(["doctor"]).await;
        assert!(run.code == 1 && has_all(&run.stdout, facts), "{facts:?}: {run:?}");
        assert!(!run.stdout.contains("DESCRIBE_CONFIGS") && !run.stdout.contains("ACL"), "{run:?}");
    }

    fn assert_blames_no_member(&self) {
        assert_eq!(self.logs.with("no partitions yet"), [""; 0]);
    }
}

fn has_all(text: &str, facts: &[&str]) -> bool {
    facts.iter().all(|fact| text.contains(fact))
}

#[tokio::test]
async fn an_advertised_address_that_refuses_connections_is_named() {
    an_advertised_address_is_named(false).await;
}

#[tokio::test]
async fn an_advertised_address_that_never_answers_is_named() {
    an_advertised_address_is_named(true).await;
}

async fn an_advertised_address_is_named(is_silent: bool) {
    let proxy = Proxy::listen().await;
    let address = format!("127.0.0.1:{}", proxy.port());
    let kafka = PrivateKafka::with_properties(&format!("advertised.listeners=PLAINTEXT://{address}")).await;
    let (host, port) = kafka.brokers().rsplit_once(':').unwrap();
    proxy.redirect_to(host, port.parse().unwrap());
    // Metadata about many partitions arrives after the answer to the client's own first request.
    let (topic, _large) = (TestTopic::on(kafka.brokers(), 1).await, TestTopic::on(kafka.brokers(), 50).await);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.redirect_to("127.0.0.1", silent.local_addr().unwrap().port());
    let _proxy = is_silent.then_some(proxy);

    let service = Service::start(kafka.brokers(), topic.name()).await;
    service.publish().await;
    let cause = [&format!("broker 1 advertises {address}"), "`advertised.listeners`"];
    let publish = async {
        let run = service.cli.run(["publish", topic.name(), "{}"]).await;
        assert!(has_all(run.refused(), &cause), "{run:?}");
    };
    let (consumer, relay) = ([cause[0], cause[1], "group="], [cause[0], cause[1], "acknowledged"]);
    tokio::join!(service.logs(&consumer), service.logs(&relay), service.doctor_finds(&cause), publish);
    service.assert_blames_no_member();
}

#[tokio::test]
async fn a_single_broker_with_the_default_replication_for_offsets_is_named() {
    let kafka = PrivateKafka::with_properties("offsets.topic.replication.factor=3").await;
    let topic = TestTopic::on(kafka.brokers(), 1).await;
    let service = Service::start(kafka.brokers(), topic.name()).await;
    let cause = ["no group has a coordinator", "`offsets.topic.replication.factor=1`"];
    let adopt = async {
        let run = service.cli.run(["progress", "adopt", CONSUMER, "--topic", topic.name()]).await;
        assert!(has_all(run.refused(), &cause), "{run:?}");
    };
    tokio::join!(service.logs(&cause), service.doctor_finds(&cause), adopt);
    service.assert_blames_no_member();
}

#[tokio::test]
async fn a_stopped_broker_is_named_for_each_partition_that_it_affects() {
    let cluster = KafkaCluster::launch().await;
    let (replicated, single) =
        (cluster.create_topic_on(1, &[1, 3]).await, cluster.create_topic_on(1, &[3]).await);
    TestTopic::named(&cluster.brokers(), &replicated).configure("min.insync.replicas", "2").await;
    let service = Service::start(&cluster.brokers(), &single).await;
    service.logs(&["reading"]).await;
    let healthy = service.cli.run(["doctor", "--json"]).await;
    assert!(!healthy.stdout.contains("kafka_cluster"), "{healthy:?}");

    cluster.broker(3).stop().await;
    let leaderless = [&format!("{single}[0] has no leader"), "that have its replicas: 3"];
    let short = [&format!("{replicated}[0] has fewer in-sync replicas"), "out of sync: 3"];
    let service = Service { topic: replicated, ..service };
    service.publish().await;
    tokio::join!(service.logs(&leaderless), service.logs(&short));
    service.doctor_finds(&[leaderless, short].concat()).await;
}
