//! Brokers that report no cluster id.

use handstamp::{Kafka, Publisher, Record};
use handstamp_tests::Running;
use rdkafka::mocking::MockCluster;
use rdkafka::types::RDKafkaApiKey;

use crate::fixture::OffsetsFixture;
use crate::ledger::{Gate, ledger};

#[tokio::test]
async fn a_broker_without_a_cluster_id_is_read() {
    let (fixture, cluster) = (OffsetsFixture::new(1).await, MockCluster::new(1).unwrap());
    // Version 2 added the cluster id.
    cluster.apiversion(RDKafkaApiKey::Metadata, Some(0), Some(1)).unwrap();
    // Later versions name topics by id.
    cluster.apiversion(RDKafkaApiKey::Fetch, Some(0), Some(11)).unwrap();
    cluster.create_topic("events", 1, 1).unwrap();
    let kafka = Kafka::new(cluster.bootstrap_servers());
    Publisher::new(&kafka).unwrap().publish(Record::to("events").payload("{}")).await.unwrap();
    let mut running = Running::start(fixture.builder(kafka).state(Gate::open()).consume::<ledger>("events"));
    running.until_done(1).await;
    running.stop().await.unwrap();
}
