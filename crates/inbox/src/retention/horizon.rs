use std::fmt;

use super::Window;
use crate::consumers::pruning::CatchUpStatus;
use crate::consumers::queues::NO_PARTITION;
use crate::keys::ProcessedAt;

/// A cutoff earlier than any processing time, so that no key expires.
const NEVER: ProcessedAt = ProcessedAt(i32::MIN);

/// The retention cutoff. Keys processed before it may be pruned.
///
/// The window is measured back from the catch-up time, not from now: every record published before that time has been
/// processed, in all of the consumer's partitions. A duplicate is published within one window of the original. So
/// either it precedes the catch-up time and is already processed, or its key is newer than the cutoff.
///
/// An unread or stuck partition therefore holds the cutoff back. A consumer that is only called through `apply` has no
/// partitions, and uses the current time.
///
/// All times come from the database's clock, which also timestamps the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Horizon {
    at: ProcessedAt,
    slowest: Option<Slowest>,
    stuck: Vec<Slowest>,
}

/// A partition or queue that holds back the retention cutoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slowest {
    pub topic: String,
    pub partition: i32,
    /// All records published before this time are processed. `None` if it has never caught up, which prevents pruning.
    pub caught_up_at: Option<ProcessedAt>,
}

impl Horizon {
    /// Computes the cutoff at `now` from the catch-up status of the consumer's partitions.
    #[must_use]
    pub fn of(now: ProcessedAt, window: Window, statuses: &[CatchUpStatus]) -> Self {
        let slowest = statuses.iter().min_by_key(|status| status.caught_up_at);
        let caught_up = slowest.map_or(Some(now), |status| status.caught_up_at.map(|at| at.min(now)));
        let overdue = now.before(window.seconds());
        let stuck = statuses.iter().filter(|status| {
            status.caught_up_at.or(status.behind_since).is_some_and(|since| since < overdue)
        });
        Self {
            at: caught_up.map_or(NEVER, |at| at.before(window.seconds())),
            slowest: slowest.map(Slowest::of),
            stuck: stuck.map(Slowest::of).collect(),
        }
    }

    /// Returns the cutoff as a key timestamp.
    #[must_use]
    pub fn processed_at(&self) -> ProcessedAt {
        self.at
    }

    /// Returns whether pruning is allowed, which requires every partition to have caught up at least once.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.at > NEVER
    }

    /// Returns the partition that limits the cutoff.
    #[must_use]
    pub fn slowest(&self) -> Option<&Slowest> {
        self.slowest.as_ref()
    }

    /// Partitions that have not caught up for longer than the window.
    #[must_use]
    pub fn stuck(&self) -> &[Slowest] {
        &self.stuck
    }
}

impl fmt::Display for Slowest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            NO_PARTITION => f.write_str(&self.topic),
            partition => write!(f, "{}[{partition}]", self.topic),
        }
    }
}

impl Slowest {
    fn of(status: &CatchUpStatus) -> Self {
        let (topic, partition) = (status.partition.topic.to_string(), status.partition.partition);
        Self { topic, partition, caught_up_at: status.caught_up_at }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use uuid::Uuid;

    use super::*;
    use crate::consumers::progress::TrackedPartition;

    const NOW: ProcessedAt = ProcessedAt(200 * DAY);
    const DAY: i32 = 86_400;

    fn week() -> Window {
        Window::new(Duration::from_hours(7 * 24)).unwrap()
    }

    fn status(partition: i32, caught_up_at: Option<i32>, behind_since: Option<i32>) -> CatchUpStatus {
        let partition = TrackedPartition {
            topic: "deposits".into(),
            partition,
            cluster: "cluster".into(),
            topic_id: Uuid::nil(),
            incarnation: 1,
        };
        CatchUpStatus {
            partition,
            caught_up_at: caught_up_at.map(ProcessedAt),
            behind_since: behind_since.map(ProcessedAt),
        }
    }

    #[test]
    fn cutoff_without_partitions_is_now_minus_window() {
        let horizon = Horizon::of(NOW, week(), &[]);
        assert_eq!(horizon.processed_at(), ProcessedAt(193 * DAY));
        assert_eq!((horizon.slowest(), horizon.stuck()), (None, &[][..]));
    }

    #[test]
    fn slowest_partition_sets_the_cutoff() {
        let horizon =
            Horizon::of(NOW, week(), &[status(0, Some(NOW.0), None), status(1, Some(190 * DAY), None)]);
        assert_eq!(horizon.processed_at(), ProcessedAt(183 * DAY));
        assert_eq!(horizon.slowest().map(|slowest| slowest.partition), Some(1));
    }

    #[test]
    fn partition_that_never_caught_up_prevents_pruning() {
        let horizon = Horizon::of(NOW, week(), &[status(0, Some(NOW.0), None), status(1, None, None)]);
        assert_eq!(horizon.processed_at(), ProcessedAt(i32::MIN));
    }

    #[test]
    fn clock_rollback_does_not_advance_the_cutoff() {
        let horizon = Horizon::of(NOW, week(), &[status(0, Some(NOW.0 + 9 * DAY), None)]);
        assert_eq!(horizon.processed_at(), ProcessedAt(193 * DAY));
    }

    #[test]
    fn partition_is_stuck_after_a_window_behind() {
        let (just, longer) = (193 * DAY, 193 * DAY - 1);
        let statuses = [
            status(0, Some(just), None),
            status(1, Some(longer), None),
            status(2, None, Some(just)),
            status(3, None, Some(longer)),
            status(4, None, None),
        ];
        let horizon = Horizon::of(NOW, week(), &statuses);
        let stuck: Vec<_> = horizon.stuck().iter().map(|stuck| stuck.partition).collect();
        assert_eq!(stuck, [1, 3]);
    }
}
