//! Decides whether a worker joins its group, or stays out because the group belongs to another database.
//!
//! A copy of a database has the same rows as the original, so no stored identity can tell the two apart, and a restore
//! would change one that the server supplies. The evidence is therefore what the group does: its offsets never pass the
//! progress rows of its own database, and its members write their heartbeats there.

use crate::{Millis, NextOffset};

/// How a group's committed offsets compare with the progress rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupOffsets {
    /// The rows cover them all, or there are none.
    Covered,
    /// Some are beyond the rows, because the database was restored or is a copy.
    Ahead,
    /// None has a row.
    Unknown,
}

impl GroupOffsets {
    /// Compares each committed offset with the highest one that its partition's row has passed. Read the rows last.
    #[must_use]
    pub fn compare(offsets: &[(NextOffset, Option<NextOffset>)]) -> Self {
        if offsets.iter().all(|(committed, row)| Some(*committed) <= *row) {
            Self::Covered
        } else if offsets.iter().any(|(_, row)| row.is_some()) {
            Self::Ahead
        } else {
            Self::Unknown
        }
    }
}

/// What a worker knows before it joins.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    /// The group's offsets.
    pub offsets: GroupOffsets,
    /// The most time that can have passed since a live worker of this database reported partitions of the group.
    pub heartbeat_age: Option<Millis>,
    /// The same since one that had read in the group exited. A short-lived worker reports nothing else.
    pub exit_age: Option<Millis>,
    /// How long this worker has been waiting.
    pub waited: Millis,
    /// Whether it is a static member. Those stay in the group while their processes restart.
    pub is_static: bool,
}

/// What a worker does about its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It joins.
    Join,
    /// It joins unless members read its topics. Those of a crashed worker leave when their sessions expire.
    JoinIfVacant,
    /// It stays out until an operator sets the offsets.
    StayOut,
}

impl Evidence {
    /// Decides whether the worker joins.
    #[must_use]
    pub fn admission(self) -> Admission {
        let is_own = match self.offsets {
            GroupOffsets::Unknown => return Admission::StayOut,
            GroupOffsets::Covered => self.is_static || self.heartbeat_age.is_some(),
            // A recent copy has the original's heartbeats, so only a later one counts.
            GroupOffsets::Ahead => self.heartbeat_age.is_some_and(|age| age <= self.waited),
        };
        if is_own || self.exit_age.is_some_and(|age| age <= self.waited) {
            Admission::Join
        } else {
            Admission::JoinIfVacant
        }
    }
}

/// Decides when a group's members are gone, for a worker that may [join only then](Admission::JoinIfVacant).
#[derive(Debug)]
pub struct Vacancy {
    patience: Millis,
    /// How long the worker had waited when it last saw members.
    occupied_at: Option<Millis>,
}

/// What a [`Vacancy`] concludes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Members {
    /// The worker joins.
    Gone,
    /// They may have crashed, or have yet to write a heartbeat.
    Unexplained,
    /// They use another database.
    Foreign,
}

impl Vacancy {
    /// Within `patience`, a member of this database either writes a heartbeat or expires.
    #[must_use]
    pub fn new(patience: Millis) -> Self {
        Self { patience, occupied_at: None }
    }

    /// Records whether members read the topics. `None` means that the broker refuses to tell, which must not keep every
    /// worker out.
    pub fn observe(&mut self, waited: Millis, has_members: Option<bool>) -> Members {
        let is_occupied = has_members.unwrap_or(self.occupied_at.is_some());
        self.occupied_at = is_occupied.then_some(waited).or(self.occupied_at);
        match self.occupied_at {
            // Foreign members keep their group through a restart.
            Some(at) if at >= self.patience && waited < at + self.patience => Members::Foreign,
            _ if is_occupied => Members::Unexplained,
            _ => Members::Gone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Admission::{Join, JoinIfVacant, StayOut};
    use super::GroupOffsets::{Ahead, Covered, Unknown};
    use super::*;

    #[test]
    fn offsets_are_compared_with_the_rows_of_their_own_partitions() {
        let compare = |offsets: &[(i64, Option<i64>)]| {
            let offsets =
                offsets.iter().map(|(committed, row)| (NextOffset(*committed), row.map(NextOffset)));
            GroupOffsets::compare(&offsets.collect::<Vec<_>>())
        };
        assert_eq!([compare(&[]), compare(&[(5, Some(5)), (0, Some(9))])], [Covered; 2]);
        assert_eq!([compare(&[(6, Some(5)), (0, Some(9))]), compare(&[(5, Some(5)), (0, None)])], [Ahead; 2]);
        assert_eq!(compare(&[(0, None), (7, None)]), Unknown);
    }

    #[test]
    fn foreign_members_keep_their_group_through_a_restart_or_a_refused_lookup() {
        use Members::{Foreign, Gone, Unexplained};
        let (present, absent) = (Some(true), Some(false));
        for history in [
            &[(0, None, Gone)][..],
            &[(0, present, Unexplained), (5, None, Unexplained), (45, absent, Gone)],
            &[(0, present, Unexplained), (60, present, Foreign), (119, absent, Foreign), (120, absent, Gone)],
        ] {
            let mut vacancy = Vacancy::new(Millis(60));
            for &(waited, has_members, expected) in history {
                assert_eq!(vacancy.observe(Millis(waited), has_members), expected, "{history:?} at {waited}");
            }
        }
    }

    #[test]
    fn only_a_worker_of_this_database_accounts_for_the_members() {
        for (situation, offsets, age, is_static, expected) in [
            ("a rolling deploy", Covered, Some(25), false, Join),
            ("a static member's restart", Covered, None, true, Join),
            ("a first start, or a copy of an idle service", Covered, None, false, JoinIfVacant),
            ("a restore under running workers", Ahead, Some(5), false, Join),
            ("a recent copy", Ahead, Some(25), true, JoinIfVacant),
            ("a restore, or an old copy", Ahead, None, false, JoinIfVacant),
            ("an empty database", Unknown, Some(5), true, StayOut),
        ] {
            let evidence = Evidence {
                offsets,
                heartbeat_age: age.map(Millis),
                exit_age: None,
                waited: Millis(10),
                is_static,
            };
            assert_eq!(evidence.admission(), expected, "{situation}");
        }
    }

    #[test]
    fn a_member_that_exits_during_the_wait_accounts_for_the_others() {
        let admission = |offsets, age| {
            Evidence {
                offsets,
                heartbeat_age: None,
                exit_age: Some(Millis(age)),
                waited: Millis(10),
                is_static: false,
            }
            .admission()
        };
        assert_eq!(
            [admission(Covered, 5), admission(Ahead, 5), admission(Unknown, 5)],
            [Join, Join, StayOut]
        );
        assert_eq!(admission(Covered, 25), JoinIfVacant, "a copy has the original's earlier exits");
    }
}
