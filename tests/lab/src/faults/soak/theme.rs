//! The kinds of seed, which take turns.

use clap::ValueEnum;
use serde::Serialize;

/// The trouble on which a seed concentrates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Theme {
    /// Waves of overlapping faults, with any handler style and large backlogs.
    Waves,
    /// Waves on a three-broker cluster, each with a fault of the next broker.
    Cluster,
    /// One of three brokers is unreachable for the workers alone.
    UnreachableBroker,
    /// Unclean elections truncate twelve partitions, one after the other.
    UncleanElections,
    /// A service that every event needs is down.
    FullOutage,
    /// A service that one event in five needs is down.
    PartialOutage,
    /// The application holds row locks.
    LockedRows,
    /// The application holds row locks, and the database has a short statement timeout.
    StatementTimeout,
    /// A trigger updates a contended row and ignores all errors.
    SwallowingTrigger,
    /// Two handlers share a process, and a message crashes one of them.
    SeveralHandlers,
    /// A short outage blocks a message key whose events keep arriving quickly.
    BusyKey,
    /// Every event violates a constraint until a migration is repaired.
    BadMigration,
}

impl Theme {
    /// The themes of seeds 1 and up. The quick ones come first, for short runs.
    const ROTATION: [Self; 15] = [
        Self::Waves,
        Self::PartialOutage,
        Self::SwallowingTrigger,
        Self::Waves,
        Self::UncleanElections,
        Self::UnreachableBroker,
        Self::StatementTimeout,
        Self::SeveralHandlers,
        Self::BusyKey,
        Self::BadMigration,
        Self::FullOutage,
        Self::LockedRows,
        Self::Cluster,
        Self::Waves,
        Self::Waves,
    ];

    /// Returns a seed's theme among `only`, or among all themes if that is empty.
    pub fn of(seed: u64, only: &[Self]) -> Self {
        let rotation = if only.is_empty() { &Self::ROTATION } else { only };
        let length = u64::try_from(rotation.len()).expect("themes are few");
        rotation[usize::try_from(seed.wrapping_sub(1) % length).expect("themes are few")]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_thirteen_seeds_have_every_theme() {
        for theme in Theme::value_variants() {
            assert!((1..=13).any(|seed| Theme::of(seed, &[]) == *theme), "{theme:?}");
        }
    }

    #[test]
    fn selected_themes_take_turns() {
        let only = [Theme::Cluster, Theme::FullOutage];
        assert_eq!([1, 2, 3].map(|seed| Theme::of(seed, &only)), [only[0], only[1], only[0]]);
    }
}
