//! Samples lag in the background, so that no page waits for Kafka.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::context::ConsoleContext;
use super::format::now;
use super::lag::{PartitionLags, WaitingPartition};
use crate::stats;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers;
use handstamp_ops::limiter::Limiter;

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Samples until the task is aborted. Returns at once if no brokers are configured.
pub(super) async fn sample<DB: Store>(context: Arc<ConsoleContext<DB>>) {
    let mut log = Limiter::default();
    while context.kafka.is_some() {
        let sample = measure(&context).await;
        if let Err(error) = &sample
            && let Some(repeats) = log.should_log("lag", Instant::now())
        {
            tracing::warn!(repeats, "measuring lag failed; retrying: {}", Escaped(error));
        }
        context.lag().record(now(), sample);
        sleep(SAMPLE_INTERVAL).await;
    }
}

async fn measure<DB: Store>(context: &ConsoleContext<DB>) -> Result<BTreeMap<String, PartitionLags>, String> {
    let consumers = consumers::list(&context.pool).await.map_err(|error| error.to_string())?;
    let (stats, error) = stats::progress(&context.pool, context.kafka.clone(), None)
        .await
        .map_err(|error| error.to_string())?;
    let (mut sample, mut waiting) = (BTreeMap::<_, PartitionLags>::new(), BTreeMap::<_, Vec<_>>::new());
    for (row, log) in stats.into_iter().flat_map(|stats| stats.progress) {
        let (topic, partition) = (row.progress.partition.topic.to_string(), row.progress.partition.partition);
        // Progress rows outlive subscriptions.
        if consumers.iter().any(|consumer| consumer.name == row.consumer && consumer.topics.contains(&topic))
        {
            let lag = log.as_ref().and_then(|log| log.lag(&row));
            if let Some((lag, log)) = lag.filter(|lag| *lag > 0).zip(log.and_then(|view| view.log)) {
                let (next, updated_at) = (row.progress.next.max(log.low), row.updated_at);
                let lagging =
                    WaitingPartition { topic: topic.as_str().into(), partition, next, lag, updated_at };
                waiting.entry(row.consumer.clone()).or_default().push(lagging);
            }
            sample.entry(row.consumer).or_default().insert((topic, partition), lag);
        }
    }
    context.lag().waiting = waiting;
    error.map_or(Ok(sample), Err)
}
