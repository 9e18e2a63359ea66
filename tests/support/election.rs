//! The `ElectLeaders` admin request, for which rdkafka has no wrapper.

use std::ptr;

use rdkafka::TopicPartitionList;
use rdkafka::client::Client;
use rdkafka_sys as sys;

const TIMEOUT_MS: i32 = 5_000;

/// Requests an unclean leader election and blocks until the response or a timeout. The caller reads the
/// outcome from the cluster's metadata.
pub(crate) fn request_unclean(client: &Client, topic: &str, partition: i32) {
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition(topic, partition);
    let unclean = sys::rd_kafka_ElectionType_t::RD_KAFKA_ELECTION_TYPE_UNCLEAN;
    // SAFETY: the client and the list outlive the block. librdkafka copies the request, holds its own reference
    // to the queue, and accepts null options and a null event. Each object is destroyed once.
    unsafe {
        let queue = sys::rd_kafka_queue_new(client.native_ptr());
        let request = sys::rd_kafka_ElectLeaders_new(unclean, partitions.ptr());
        sys::rd_kafka_ElectLeaders(client.native_ptr(), request, ptr::null(), queue);
        sys::rd_kafka_ElectLeaders_destroy(request);
        sys::rd_kafka_event_destroy(sys::rd_kafka_queue_poll(queue, TIMEOUT_MS));
        sys::rd_kafka_queue_destroy(queue);
    }
}
