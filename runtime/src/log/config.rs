//! The Kafka part of a worker's configuration.

use std::collections::BTreeSet;
use std::sync::Arc;

use handstamp_inbox::api::Store;
use handstamp_inbox::apply::Consumer;
use handstamp_kafka::Kafka;

pub(crate) struct LogConfig<DB: Store> {
    pub(crate) kafka: Option<Kafka>,
    /// The consumer group for handlers added from now on.
    pub(crate) group: Option<Arc<str>>,
    pub(crate) subscriptions: Vec<Subscription<DB>>,
    /// Whether to forward dead letters to `<topic>.dlq`.
    pub(crate) copies: bool,
}

impl<DB: Store> LogConfig<DB> {
    pub(crate) fn new() -> Self {
        Self { kafka: None, group: None, subscriptions: Vec::new(), copies: false }
    }

    /// Returns a consumer's group, and the topics that it names without a pattern.
    pub(crate) fn named_topics(&self, consumer: &str) -> (Option<Arc<str>>, Vec<Arc<str>>) {
        let own = || self.subscriptions.iter().filter(|own| own.consumer.name() == consumer);
        let topics = own().filter(|own| !own.by_pattern).map(|own| Arc::clone(&own.topic));
        (own().next().map(|own| Arc::clone(&own.group)), topics.collect())
    }
}

pub(super) fn groups<DB: Store>(subscriptions: &[Subscription<DB>]) -> BTreeSet<Arc<str>> {
    subscriptions.iter().map(|subscription| Arc::clone(&subscription.group)).collect()
}

/// One handler on one topic, or on all that match a pattern.
pub(crate) struct Subscription<DB: Store> {
    pub(crate) consumer: Arc<Consumer<DB>>,
    pub(crate) group: Arc<str>,
    pub(crate) topic: Arc<str>,
    /// Whether the subscription comes from a pattern rather than a topic name.
    pub(crate) by_pattern: bool,
}

impl<DB: Store> Subscription<DB> {
    /// Returns a copy of this subscription for `topic`.
    pub(crate) fn on(&self, topic: &Arc<str>) -> Self {
        let Self { consumer, group, by_pattern, .. } = self;
        let (consumer, group, by_pattern) = (Arc::clone(consumer), Arc::clone(group), *by_pattern);
        Self { consumer, group, topic: Arc::clone(topic), by_pattern }
    }
}
