//! Reads the age of each consumer's oldest waiting record. This needs read access to the topic, unlike the lag itself.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::context::ConsoleContext;
use super::format::now;
use super::lag::WaitingPartition;
use super::lag_sampler::SAMPLE_INTERVAL;
use handstamp_flow::TopicPartition;
use handstamp_inbox::api::Store;
use handstamp_kafka::{Kafka, Sampler, Topics};

/// How many of a consumer's partitions are read: those with the most lag, and as many that have been idle for longest.
const PARTITIONS: usize = 4;

/// Samples until the task is aborted. Returns at once if no brokers are configured.
pub(super) async fn sample<DB: Store>(context: Arc<ConsoleContext<DB>>) {
    while let Some(kafka) = context.kafka.clone() {
        sleep(SAMPLE_INTERVAL / 2).await;
        let waiting = std::mem::take(&mut context.lag().waiting);
        for (consumer, partitions) in waiting {
            let kafka = kafka.clone();
            let oldest = spawn_blocking(move || oldest(&kafka, partitions)).await.ok().flatten();
            context
                .lag()
                .set_age(&consumer, oldest.map(|milliseconds| (now() - milliseconds / 1_000).max(0)));
        }
    }
}

fn oldest(kafka: &Kafka, mut partitions: Vec<WaitingPartition>) -> Option<i64> {
    partitions.sort_by_key(|partition| -partition.lag);
    partitions.iter_mut().take(PARTITIONS).for_each(|partition| partition.updated_at = i64::MIN);
    partitions.sort_by_key(|partition| partition.updated_at);
    partitions.truncate(2 * PARTITIONS);
    let topics = Topics::new(partitions.iter().map(|partition| Arc::clone(&partition.topic)));
    let (mut sampler, mut times) = (Sampler::new(kafka, "handstamp", &topics), Vec::new());
    for (topic, waiting) in (0..).zip(&partitions) {
        times.extend(
            sampler
                .timestamp_from(TopicPartition { topic, partition: waiting.partition }, waiting.next)
                .ok()?,
        );
    }
    times.into_iter().min()
}
