use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::eventually;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{Offset, TopicPartitionList};

use crate::fixture::{OffsetsFixture, SOON};

/// A member of the fixture's group that is no worker: it polls, and leaves alone what it is given.
pub struct Member {
    /// There until it is dropped.
    consumer: Option<Arc<BaseConsumer>>,
    polling: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    partitions: Arc<Mutex<Vec<i32>>>,
}

impl Member {
    /// Joins, and waits until it has partitions.
    pub async fn join(fixture: &OffsetsFixture, properties: &[(&str, &str)]) -> Self {
        let mut config = fixture.client();
        config
            .set("group.id", &fixture.group)
            .set("enable.auto.commit", "false")
            .set("session.timeout.ms", "6000")
            .set("heartbeat.interval.ms", "200");
        for (property, value) in properties {
            config.set(*property, *value);
        }
        let consumer: BaseConsumer = config.create().expect("a consumer can be made");
        consumer.subscribe(&[fixture.topic.name()]).expect("a topic can be subscribed to");
        let (consumer, polling) = (Arc::new(consumer), Arc::new(AtomicBool::new(true)));
        let partitions = Arc::default();
        let thread = thread::spawn({
            let (consumer, polling, partitions) =
                (Arc::clone(&consumer), Arc::clone(&polling), Arc::clone(&partitions));
            move || poll(&consumer, &polling, &partitions)
        });
        let member = Self { consumer: Some(consumer), polling, thread: Some(thread), partitions };
        eventually(SOON, async || {
            ensure!(!member.partitions().is_empty(), "it has no partitions");
            Ok(())
        })
        .await;
        member
    }

    /// What it has been given.
    pub fn partitions(&self) -> Vec<i32> {
        self.partitions.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn commit(&self, topic: &str, partition: i32, next: i64, mode: CommitMode) -> KafkaResult<()> {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(topic, partition, Offset::Offset(next))?;
        self.consumer.as_ref().expect("it is not dropped").commit(&list, mode)
    }

    /// Polls no more: it is still alive, and answers no rebalance.
    pub fn go_silent(&mut self) {
        self.polling.store(false, Ordering::Release);
        self.thread.take().map(JoinHandle::join).transpose().expect("no panic");
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.go_silent();
        // It leaves its group at once, and may then wait indefinitely for an answer to a rebalance that it had not
        // heard of (seen in librdkafka 2.12.1).
        let consumer = self.consumer.take();
        let _detached = thread::spawn(move || drop(consumer));
    }
}

fn poll(consumer: &BaseConsumer, polling: &AtomicBool, partitions: &Mutex<Vec<i32>>) {
    while polling.load(Ordering::Acquire) {
        // What it reads is nobody's concern, and a fenced member has only errors to give.
        let _read = consumer.poll(Duration::from_millis(20));
        let Ok(assigned) = consumer.assignment() else { continue };
        let assigned = assigned.elements().iter().map(TopicPartitionListElem::partition).collect();
        *partitions.lock().unwrap_or_else(PoisonError::into_inner) = assigned;
    }
}
