#[cfg(feature = "kafka")]
use std::collections::{BTreeMap, btree_map::Entry};

use crate::brokers::Kafka;
use handstamp_inbox::consumers::progress::Listed;
use handstamp_inbox::db::Consumer;
#[cfg(feature = "kafka")]
use handstamp_kafka::{Admin, TopicLog};

/// The placeholder group for consumers that have none. The client never joins it.
#[cfg(feature = "kafka")]
const NO_GROUP: &str = "handstamp";

/// Kafka's view of a progress row's partition.
#[derive(Debug)]
pub(crate) struct KafkaView {
    /// `None` if the partition no longer exists.
    pub(crate) log: Option<LogRange>,
    /// How many offsets follow the readable log: those from the first open transaction on.
    pub(crate) behind_transaction: i64,
    /// Whether the row's topic id and cluster id match this log.
    pub(crate) is_same_log: bool,
    /// The offset that the group has committed.
    pub(crate) committed: Option<i64>,
}

/// The offsets `low..high` that a partition has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRange {
    pub(crate) low: i64,
    pub(crate) high: i64,
}

impl KafkaView {
    /// Returns the number of offsets that remain to be processed.
    pub(crate) fn lag(&self, row: &Listed) -> Option<i64> {
        let log = self.log.filter(|_| self.is_same_log)?;
        Some((log.high + self.behind_transaction).saturating_sub(row.progress.next).max(0))
    }
}

#[cfg(not(feature = "kafka"))]
pub(crate) fn fetch_views(kafka: &Kafka, _: &[Consumer], _: &[Listed]) -> Result<Vec<KafkaView>, String> {
    match *kafka {}
}

/// Fetches Kafka's view of every row, caching the lookups per topic and group.
#[cfg(feature = "kafka")]
pub(crate) fn fetch_views(
    kafka: &Kafka,
    consumers: &[Consumer],
    rows: &[Listed],
) -> Result<Vec<KafkaView>, String> {
    let mut admins: BTreeMap<&str, Admin> = BTreeMap::new();
    let mut topics: BTreeMap<&str, Option<TopicLog>> = BTreeMap::new();
    let mut committed: BTreeMap<(&str, &str), BTreeMap<i32, i64>> = BTreeMap::new();
    let uncommitted = Admin::new(&kafka.clone().property("isolation.level", "read_uncommitted"), NO_GROUP)?;
    let mut whole_topics: BTreeMap<&str, Option<TopicLog>> = BTreeMap::new();
    let mut views = Vec::with_capacity(rows.len());
    for row in rows {
        let (topic, partition) = (&*row.progress.partition.topic, row.progress.partition.partition);
        let consumer = consumers.iter().find(|consumer| consumer.name == row.consumer);
        let group = consumer.and_then(|consumer| consumer.group.as_deref()).unwrap_or(NO_GROUP);
        let admin = cached(&mut admins, group, || Admin::new(kafka, group))?;
        // Read first, so that records which arrive between the two requests do not look like an open transaction.
        let whole = cached(&mut whole_topics, topic, || uncommitted.find_topic(topic))?;
        let Some(log) = cached(&mut topics, topic, || admin.find_topic(topic))? else {
            views.push(KafkaView { log: None, behind_transaction: 0, is_same_log: false, committed: None });
            continue;
        };
        let committed = cached(&mut committed, (group, topic), || admin.committed(topic, log))?;
        let ends = whole.as_ref().and_then(|whole| whole.partition(partition)).zip(log.partition(partition));
        views.push(KafkaView {
            behind_transaction: ends.map_or(0, |(whole, readable)| (whole.high - readable.high).max(0)),
            log: log.partition(partition).map(|log| LogRange { low: log.low, high: log.high }),
            is_same_log: log.has_identity_of(&row.progress.partition),
            committed: committed.get(&partition).copied(),
        });
    }
    Ok(views)
}

#[cfg(feature = "kafka")]
fn cached<K: Ord, V>(
    cache: &mut BTreeMap<K, V>,
    key: K,
    fetch: impl FnOnce() -> Result<V, String>,
) -> Result<&V, String> {
    match cache.entry(key) {
        Entry::Occupied(entry) => Ok(entry.into_mut()),
        Entry::Vacant(entry) => Ok(entry.insert(fetch()?)),
    }
}
