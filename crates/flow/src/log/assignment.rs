//! Decides whether a group member has missed an assignment, from repeated comparisons with the broker's.

use std::collections::BTreeSet;

use crate::{Millis, TopicPartition};

/// How many lookups in a row must find the same difference. Together they outlast the longest heartbeat interval that a
/// broker allows by default, 15 seconds, after which a working member would know of the change.
const DIFFERING_LOOKUPS: u32 = 6;
/// How many must find no difference. The first can overtake the timed-out heartbeat.
const MATCHING_LOOKUPS: u32 = 2;

/// The result of comparing a member's assignment with the broker's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssignmentStatus {
    /// Another lookup is needed.
    Undecided,
    /// The member has the assignment that the broker gave it.
    Current,
    /// The member has missed an assignment.
    Missed,
}

/// The lookups since a member's last request timeout.
#[derive(Debug, Default)]
pub struct AssignmentComparison {
    /// The member's and the broker's assignment at the last lookup.
    previous: Option<[BTreeSet<TopicPartition>; 2]>,
    /// How many lookups in a row had that result.
    repeats: u32,
}

impl AssignmentComparison {
    /// The delay before each lookup.
    pub const LOOKUP_INTERVAL: Millis = Millis(3_000);

    /// Records a lookup: the partitions that the member owns, and those that the broker expects it to own.
    pub fn record(
        &mut self,
        owned: BTreeSet<TopicPartition>,
        expected: BTreeSet<TopicPartition>,
    ) -> AssignmentStatus {
        let (needed, status) = if owned == expected {
            (MATCHING_LOOKUPS, AssignmentStatus::Current)
        } else {
            (DIFFERING_LOOKUPS, AssignmentStatus::Missed)
        };
        let current = Some([owned, expected]);
        self.repeats = if self.previous == current { self.repeats + 1 } else { 1 };
        self.previous = current;
        if self.repeats < needed { AssignmentStatus::Undecided } else { status }
    }
}

#[cfg(test)]
mod tests {
    use super::AssignmentStatus::{Current, Missed, Undecided};
    use super::*;

    fn partitions(count: i32) -> BTreeSet<TopicPartition> {
        (0..count).map(|partition| TopicPartition { topic: 0, partition }).collect()
    }

    #[test]
    fn only_a_lasting_difference_is_a_missed_assignment() {
        let mut comparison = AssignmentComparison::default();
        let mut record = |owned, expected| comparison.record(partitions(owned), partitions(expected));
        assert_eq!(record(1, 1), Undecided);
        for owned in [1, 2] {
            assert!((0..5).all(|_| record(owned, 3) == Undecided));
        }
        assert_eq!(record(2, 3), Missed);
    }

    #[test]
    fn one_matching_lookup_is_not_enough() {
        let mut comparison = AssignmentComparison::default();
        assert_eq!([(); 2].map(|()| comparison.record(partitions(3), partitions(3))), [Undecided, Current]);
    }
}
