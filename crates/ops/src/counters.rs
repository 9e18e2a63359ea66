//! Counts a worker's messages for its heartbeats.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};

use handstamp_inbox::apply::Disposition;
use handstamp_inbox::store::heartbeats::MessageCounts;

/// Totals per consumer since the worker started.
pub struct MessageCounters(BTreeMap<&'static str, ConsumerCounters>);

#[derive(Default)]
struct ConsumerCounters {
    applied: AtomicI64,
    duplicates: AtomicI64,
}

impl MessageCounters {
    pub fn new(consumers: impl Iterator<Item = &'static str>) -> Self {
        Self(consumers.map(|name| (name, ConsumerCounters::default())).collect())
    }

    pub fn count(&self, consumer: &str, disposition: Disposition) {
        let Some(counters) = self.0.get(consumer) else { return };
        let counter = match disposition {
            Disposition::Applied => &counters.applied,
            Disposition::Duplicate | Disposition::LateDuplicate => &counters.duplicates,
            _ => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub fn totals(&self, consumer: &str) -> MessageCounts {
        self.0.get(consumer).map_or_else(MessageCounts::default, |counters| MessageCounts {
            applied: counters.applied.load(Ordering::Relaxed),
            duplicates: counters.duplicates.load(Ordering::Relaxed),
        })
    }
}
