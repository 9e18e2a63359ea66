use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;

use super::Intervals;
use super::notice::Observer;
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::store::Store;
use handstamp_kafka::Kafka;
use handstamp_ops::health::Health;

/// The configuration that `WorkerBuilder` collects.
pub(super) struct WorkerConfig<DB: Store> {
    pub(super) pool: Pool<DB>,
    pub(super) kafka: Option<Kafka>,
    /// The consumer group for handlers added from now on.
    pub(super) group: Option<Arc<str>>,
    pub(super) subscriptions: Vec<Subscription<DB>>,
    /// Handlers added with `consume_enqueued`, which read no topic.
    pub(super) called: Vec<Arc<Consumer<DB>>>,
    pub(super) copies: bool,
    pub(super) intervals: Intervals,
    /// Overrides the sweep interval derived from the retention window.
    pub(super) sweep_every: Option<Duration>,
    /// The directory to which daily tables are exported before pruning.
    pub(super) archive: Option<PathBuf>,
    pub(super) observers: Vec<Observer>,
    pub(super) health: Health,
}

/// One handler on one topic, or on all that match a pattern.
pub(super) struct Subscription<DB: Store> {
    pub(super) consumer: Arc<Consumer<DB>>,
    pub(super) group: Arc<str>,
    pub(super) topic: Arc<str>,
    /// Whether the subscription comes from a pattern rather than a topic name.
    pub(super) by_pattern: bool,
}

impl<DB: Store> Subscription<DB> {
    /// Returns a copy of this subscription for `topic`.
    pub(super) fn on(&self, topic: &Arc<str>) -> Self {
        let Self { consumer, group, by_pattern, .. } = self;
        let (consumer, group, by_pattern) = (Arc::clone(consumer), Arc::clone(group), *by_pattern);
        Self { consumer, group, topic: Arc::clone(topic), by_pattern }
    }
}
