use std::cmp::Ordering;

use crate::{ClaimDecision, WrittenVersion};

/// The rule that selects an entity's events by their version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Versions {
    /// `newer(…)`: applies events newer than the last applied version. Older ones are stale.
    Newer {
        /// What to do with an event that has the same version.
        equal: OnEqual,
    },
    /// `sequence(…)`: applies consecutive versions. An event after a gap waits for its predecessors.
    Sequence {
        /// The version of an entity's first event.
        first: i64,
        /// What to do with an event after a gap.
        gaps: OnGap,
    },
}

/// What to do with an event whose version equals its entity's last applied version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnEqual {
    /// Apply it. Of two events with the same timestamp, for example, the later one in the topic wins.
    Apply,
    /// Skip it as stale.
    Skip,
    /// Park it as a dead letter, because two events conflict over one version.
    Park,
}

/// What to do with an event that arrives before its predecessors in a sequence. It is parked in either case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnGap {
    /// A worker replays it as soon as the gap closes.
    Buffer,
    /// It stays parked until an operator replays or drops it.
    Park,
}

/// The version of an entity that a message carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The index of the batch's first message about the same entity, possibly this one.
    pub entity: usize,
    /// The version.
    pub written: WrittenVersion,
}

impl Versions {
    /// Returns the initial version of an entity with no applied events.
    #[must_use]
    pub fn start(self) -> Option<i64> {
        match self {
            Self::Newer { .. } => None,
            Self::Sequence { first, .. } => Some(first.saturating_sub(1)),
        }
    }

    /// Classifies a new event, given its entity's last applied version.
    pub(crate) fn evaluate(self, number: i64, last: Option<i64>) -> ClaimDecision {
        match self {
            Self::Newer { equal } => {
                match (last.map_or(Ordering::Greater, |last| number.cmp(&last)), equal) {
                    (Ordering::Greater, _) | (Ordering::Equal, OnEqual::Apply) => ClaimDecision::Fresh,
                    (Ordering::Less, _) | (Ordering::Equal, OnEqual::Skip) => ClaimDecision::Stale,
                    (Ordering::Equal, OnEqual::Park) => ClaimDecision::VersionConflict,
                }
            }
            Self::Sequence { first, .. } => {
                let next = last.map_or(first, |last| last.saturating_add(1));
                match number.cmp(&next) {
                    Ordering::Equal => ClaimDecision::Fresh,
                    Ordering::Greater => ClaimDecision::Early,
                    // No event has been applied yet, so a version below `first` cannot be stale.
                    Ordering::Less if last.is_none_or(|last| last < first) => ClaimDecision::VersionConflict,
                    Ordering::Less => ClaimDecision::Stale,
                }
            }
        }
    }
}
