//! Another program in a worker's consumer group.

use std::sync::Arc;
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::{TestTopic, kafka_brokers};

/// Holds its share of a topic's partitions until it is dropped, and commits only on request.
pub struct ForeignMember {
    consumer: Arc<BaseConsumer>,
    _stop: Sender<()>,
}

impl ForeignMember {
    /// Starts to join `group`.
    #[must_use]
    pub fn join(topic: &TestTopic, group: &str) -> Self {
        let consumer: BaseConsumer = ClientConfig::new()
            .set("bootstrap.servers", kafka_brokers())
            .set("group.id", group)
            .set("enable.auto.commit", "false")
            .create()
            .expect("a consumer can be made");
        consumer.subscribe(&[topic.name()]).expect("it subscribes");
        let (stop, stopped) = mpsc::channel();
        let consumer = Arc::new(consumer);
        let polled = Arc::clone(&consumer);
        std::thread::spawn(move || {
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                polled.poll(Duration::from_millis(100));
            }
        });
        Self { consumer, _stop: stop }
    }

    /// Counts the partitions that it holds.
    #[must_use]
    pub fn partitions(&self) -> usize {
        self.consumer.assignment().expect("the assignment can be read").count()
    }

    /// Commits offset 0 for a topic's first partitions, whichever member holds them.
    pub fn commit(&self, topic: &TestTopic, partitions: i32) {
        let mut offsets = TopicPartitionList::new();
        for partition in 0..partitions {
            offsets.add_partition_offset(topic.name(), partition, Offset::Offset(0)).expect("a valid offset");
        }
        self.consumer.commit(&offsets, CommitMode::Sync).expect("the group is stable");
    }
}
