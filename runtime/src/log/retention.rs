//! Checks retention windows against their topics.

use std::sync::Arc;

use tracing::{error, warn};

use super::config::Subscription;
use crate::error::WorkerError;
use handstamp_inbox::api::Store;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::retention::{self, Window};
use handstamp_kafka::{Kafka, offsets_retention, topic_retention};
use handstamp_ops::health::Problem;

/// A pattern-matched topic that is skipped because it retains records for longer than the handler retains keys.
pub(super) struct ExcludedTopic<DB: Store> {
    subscription: Subscription<DB>,
    reason: String,
}

impl<DB: Store> ExcludedTopic<DB> {
    pub(super) fn problem(&self) -> Problem {
        let Subscription { group, topic, .. } = &self.subscription;
        Problem::TopicRefused {
            group: Arc::clone(group),
            topic: Arc::clone(topic),
            reason: self.reason.clone(),
        }
    }
}

/// Fails if a handler's retention is shorter than its topic's. A pattern-matched topic is removed and returned instead,
/// so that creating one topic cannot stop the worker from reading the others.
pub(super) async fn check<DB: Store>(
    subscriptions: &mut Vec<Subscription<DB>>,
    kafka: &Kafka,
) -> Result<Vec<ExcludedTopic<DB>>, WorkerError> {
    let results = evaluate(subscriptions.iter(), kafka).await?;
    let mut excluded = Vec::new();
    for (subscription, result) in std::mem::take(subscriptions).into_iter().zip(results) {
        match result {
            Some(Err(reason)) if subscription.by_pattern => {
                error!("topic `{}` matches a pattern but is skipped: {reason}", subscription.topic);
                excluded.push(ExcludedTopic { subscription, reason });
                continue;
            }
            Some(Err(text)) => return Err(WorkerError::Configuration(text)),
            Some(Ok(())) | None => {}
        }
        subscriptions.push(subscription);
    }
    Ok(excluded)
}

/// Returns whether any excluded topic now passes the retention check. A failed lookup does not count as passing.
pub(super) async fn fits_any<DB: Store>(excluded: &[ExcludedTopic<DB>], kafka: &Kafka) -> bool {
    let results = evaluate(excluded.iter().map(|excluded| &excluded.subscription), kafka).await;
    results.is_ok_and(|results| results.contains(&Some(Ok(()))))
}

/// Runs the retention check for each subscription. A result is `None` if the broker did not report the topic's retention.
async fn evaluate<DB: Store>(
    subscriptions: impl Iterator<Item = &Subscription<DB>>,
    kafka: &Kafka,
) -> Result<Vec<Option<Result<(), String>>>, WorkerError> {
    let mut results = Vec::new();
    let mut limited = Vec::new();
    for (index, subscription) in subscriptions.enumerate() {
        results.push(Some(Ok(())));
        if let Some(window) = window(subscription).map_err(WorkerError::startup)? {
            limited.push((index, subscription, window));
        }
    }
    if limited.is_empty() {
        return Ok(results);
    }
    let topics: Vec<&str> = limited.iter().map(|(_, subscription, _)| &*subscription.topic).collect();
    let lookups = topic_retention(kafka, &topics).await;
    for ((index, subscription, window), lookup) in limited.into_iter().zip(lookups) {
        let (consumer, topic) = (subscription.consumer.name(), &subscription.topic);
        let refusal = |kept| retention::outlasted(consumer, topic, window, kept);
        results[index] = lookup.ok().map(|kept| kept.limit().and_then(refusal).map_or(Ok(()), Err));
    }
    Ok(results)
}

/// Warns if Kafka's retention of committed offsets is short.
pub(super) async fn warn_of_offset_expiry(kafka: Kafka, topic: Option<String>) {
    if let Some(text) = offsets_retention(&kafka, topic).await.and_then(retention::offsets_expire) {
        warn!(brokers = kafka.brokers(), "{text}");
    }
}

fn window<DB: Store>(subscription: &Subscription<DB>) -> Result<Option<Window>, Failure> {
    subscription.consumer.options().retention.map(Window::new).transpose()
}
