//! The history of each consumer's lag. Every lag on a page comes from one sample.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::checks::Finding;

/// How many seconds of samples are kept.
const RETENTION: i64 = 86_400;
/// The age in seconds at which a sample is no longer shown as current.
const MAX_AGE: i64 = 60;
/// The smallest lag that is reported as growing.
const MIN_GROWING_LAG: i64 = 1_000;

/// The lag of each topic and partition. `None` if the partition was deleted or recreated.
pub(super) type PartitionLags = BTreeMap<(String, i32), Option<i64>>;

#[derive(Default)]
pub(super) struct LagHistory {
    consumers: BTreeMap<String, ConsumerLag>,
    /// Why the last sample failed.
    error: Option<String>,
    /// The lagging partitions of each consumer, until their age is read.
    pub(super) waiting: BTreeMap<String, Vec<WaitingPartition>>,
}

pub(super) struct WaitingPartition {
    pub(super) topic: Arc<str>,
    pub(super) partition: i32,
    /// The first unprocessed offset that is still in the log.
    pub(super) next: i64,
    pub(super) lag: i64,
    pub(super) updated_at: i64,
}

#[derive(Clone, Default)]
pub(super) struct ConsumerLag {
    /// The current sample. Empty if there is none.
    pub(super) partitions: PartitionLags,
    /// Unix time and total lag, oldest first.
    pub(super) samples: VecDeque<(i64, Option<i64>)>,
    /// The age of the oldest waiting record in seconds, by its timestamp.
    pub(super) age: Option<i64>,
}

impl ConsumerLag {
    /// Returns the current lag, if it is known for every partition.
    pub(super) fn total(&self) -> Option<i64> {
        if self.partitions.is_empty() { None } else { self.partitions.values().copied().sum() }
    }

    /// Returns a warning if the consumer is falling behind.
    pub(super) fn finding(&self, consumer: &str, now: i64) -> Option<Finding> {
        self.is_growing(now).then(|| {
            let remedy = "Check the handler's latency and retries, or add workers";
            let subject = format!("consumer `{consumer}` is falling behind");
            Finding::warning("lag", subject, "its lag has grown for five minutes", remedy)
        })
    }

    /// Returns whether the lag is large and has grown in each of the last five minutes.
    fn is_growing(&self, now: i64) -> bool {
        let before = |minutes: i64| self.samples.iter().rfind(|(at, _)| *at <= now - minutes * 60)?.1;
        self.total() >= Some(MIN_GROWING_LAG)
            && (0..5)
                .all(|minutes| before(minutes + 1).is_some_and(|earlier| before(minutes) > Some(earlier)))
    }
}

impl LagHistory {
    /// Returns a warning if the last sample failed.
    pub(super) fn finding(&self) -> Option<Finding> {
        let remedy = "Check the connection with `handstamp doctor`";
        self.error.as_ref().map(|error| Finding::warning("lag", "lag is unavailable", error, remedy))
    }

    pub(super) fn of(&self, consumer: &str, now: i64) -> ConsumerLag {
        let mut lag = self.consumers.get(consumer).cloned().unwrap_or_default();
        if lag.samples.back().is_some_and(|(at, _)| now - at > MAX_AGE) {
            lag.partitions.clear();
        }
        ConsumerLag { age: lag.age.filter(|_| lag.total() > Some(0)), ..lag }
    }

    pub(super) fn set_age(&mut self, consumer: &str, age: Option<i64>) {
        if let Some(lag) = self.consumers.get_mut(consumer) {
            lag.age = age;
        }
    }

    pub(super) fn record(&mut self, now: i64, sample: Result<BTreeMap<String, PartitionLags>, String>) {
        self.error = sample.as_ref().err().cloned();
        self.consumers.values_mut().for_each(|lag| lag.partitions.clear());
        for (consumer, partitions) in sample.unwrap_or_default() {
            self.consumers.entry(consumer).or_default().partitions = partitions;
        }
        for lag in self.consumers.values_mut() {
            lag.age = lag.age.filter(|_| lag.total() > Some(0));
            lag.samples.push_back((now, lag.total()));
            lag.samples.retain(|(at, _)| now - at <= RETENTION);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records one sample per minute, with the same lag on two partitions.
    fn history(lags: &[i64]) -> LagHistory {
        let mut history = LagHistory::default();
        for (minute, lag) in (0..).zip(lags) {
            let partitions = [0, 1].map(|partition| (("topic".to_owned(), partition), Some(*lag)));
            history.record(minute * 60, Ok([("a".to_owned(), partitions.into())].into()));
        }
        history
    }

    #[test]
    fn lag_is_unknown_after_an_old_or_failed_sample() {
        let mut history = history(&[5]);
        assert_eq!(history.of("a", 1).total(), Some(10));
        assert_eq!(history.of("a", MAX_AGE + 1).total(), None);
        history.record(5, Err("timed out".to_owned()));
        assert_eq!(history.of("a", 5).total(), None);
        assert_eq!(history.of("a", 5).samples, [(0, Some(10)), (5, None)]);
    }

    #[test]
    fn only_large_and_sustained_growth_is_reported() {
        let is_growing = |lags: &[i64]| history(lags).of("a", 300).is_growing(300);
        assert!(is_growing(&[100, 200, 300, 400, 500, 600]));
        assert!(!is_growing(&[100, 200, 0, 400, 500, 600]));
        assert!(!is_growing(&[1, 2, 3, 4, 5, 6]));
    }
}
