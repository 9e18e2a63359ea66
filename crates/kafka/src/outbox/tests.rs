//! The mock checks no sequence numbers, like a broker that has no batch of the producer yet.

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::mocking::MockCluster;
use rdkafka::types::RDKafkaRespErr::{
    RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE as TOO_LARGE, RD_KAFKA_RESP_ERR_NO_ERROR as OK,
    RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS as NO_REPLICAS,
};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{Message as _, Offset, TopicPartitionList};

use super::*;
use handstamp_core::record::Record;

const LIMIT: Duration = Duration::from_secs(30);
/// librdkafka sends no further batch while five events are in flight.
const ONE_BATCH_AT_A_TIME: (&str, &str) = ("batch.num.messages", "5");

/// Sends an event for each key to a broker that gives these answers first. Returns the indexes that it stored.
async fn stored(keys: &[&str], properties: &[(&str, &str)], answers: &[RDKafkaRespErr]) -> Vec<u8> {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    cluster.broker_round_trip_time(1, Duration::from_millis(20)).unwrap();
    cluster.request_errors(RDKafkaApiKey::Produce, answers);
    let kafka = Kafka::new(cluster.bootstrap_servers()).property("linger.ms", "100");
    let kafka = properties.iter().fold(kafka, |kafka, &(name, value)| kafka.property(name, value));
    let records = (0_u8..).zip(keys).map(|(index, key)| Record::to("t").key(*key).payload([index]));
    let events: Vec<_> = records.map(|record| record.into_event(|| "id".into()).unwrap()).collect();
    let results = Sender::new(&kafka).send(&events.iter().collect::<Vec<_>>(), LIMIT).await.unwrap();
    assert!(results.iter().all(|result| matches!(result, Sent::Acknowledged)), "{results:?}");

    let reader: BaseConsumer = kafka.client().set("group.id", "reader").create().unwrap();
    let mut start = TopicPartitionList::new();
    start.add_partition_offset("t", 0, Offset::Beginning).unwrap();
    reader.assign(&start).unwrap();
    let (_, end) = reader.fetch_watermarks("t", 0, LIMIT).unwrap();
    (0..end).map(|_| reader.poll(LIMIT).unwrap().unwrap().payload().unwrap()[0]).collect()
}

#[tokio::test]
async fn no_batch_passes_a_refused_one() {
    let stored = stored(&["a"; 12], &[ONE_BATCH_AT_A_TIME], &[OK, OK, TOO_LARGE]).await;
    assert_eq!(stored, (0..12).collect::<Vec<u8>>());
}

#[tokio::test]
async fn no_batch_passes_one_that_has_used_up_its_retries() {
    let properties = [ONE_BATCH_AT_A_TIME, ("retries", "1")];
    let stored = stored(&["a"; 12], &properties, &[OK, OK, NO_REPLICAS, NO_REPLICAS]).await;
    assert_eq!(stored, (0..12).collect::<Vec<u8>>());
}

#[tokio::test]
async fn a_failed_first_batch_is_stored_although_the_second_succeeds() {
    let mut stored = stored(&["a", "b"], &[("batch.num.messages", "1")], &[NO_REPLICAS]).await;
    stored.sort_unstable();
    assert_eq!(stored, [0, 1]);
}
