//! Decides where a consumer reads while it takes over from a predecessor, which has another group.
//!
//! Both claim each id in the predecessor's table, so they may read the same records. The consumer starts at the
//! predecessor's offsets. If it later falls behind them, it reads on only if the table has the next record's id: a missing
//! id was either pruned or never applied, and only an operator can tell which.

mod refusal;

use std::ops::Range;

use uuid::Uuid;

pub use self::refusal::{SwitchRefusal, Word};
use crate::NextOffset;

/// How far a consumer's switch has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    None,
    /// It has imported ids, and has not read any topic.
    Imported,
    Open,
    Ended,
}

/// Returns whether a process that has a claim runs it. A predecessor can return for as long as its table accepts ids.
#[must_use]
pub fn claims(is_open: bool, table_accepts_ids: bool) -> bool {
    is_open || table_accepts_ids
}

/// What is known when a consumer gets a topic on which it has no progress.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
pub struct NewTopic {
    pub stage: Stage,
    /// Whether this process [`claims`].
    pub claims: bool,
    /// Whether the consumer's own group has offsets there.
    pub has_own_offsets: bool,
    /// Whether its predecessor's group has.
    pub predecessor_has_read: bool,
    /// Whether the group of another consumer's open switch has.
    pub other_has_read: bool,
    /// Whether another consumer of the topic has the same claim.
    pub shares_claim: bool,
}

/// How a consumer starts a new topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// As any consumer does.
    Ordinary,
    /// At the predecessor's offsets, unless the sample has an [`unexplained`] id. An ended switch opens again.
    Follow,
    /// The others halt, as the [`SwitchRefusal`] or [`Refusal`](crate::start::Refusal) of that name explains.
    UnknownProgress,
    NoOffsets,
    SharedClaim,
    NoClaim,
    OnlyImported,
}

impl NewTopic {
    #[must_use]
    pub fn decide(self) -> Entry {
        let takes_over =
            self.stage == Stage::Open || (self.stage == Stage::Ended && self.predecessor_has_read);
        match takes_over {
            true if self.has_own_offsets => Entry::UnknownProgress,
            true if !self.claims => Entry::NoClaim,
            true if self.shares_claim => Entry::SharedClaim,
            true if self.predecessor_has_read => Entry::Follow,
            true => Entry::NoOffsets,
            false if self.has_own_offsets => Entry::Ordinary,
            false if self.other_has_read => Entry::NoClaim,
            false if self.stage == Stage::Imported => Entry::OnlyImported,
            false => Entry::Ordinary,
        }
    }
}

/// The id of a record that the predecessor has committed.
#[derive(Clone, Copy, Debug)]
pub struct Sampled<Id> {
    pub id: Id,
    /// Whether the claim finds it.
    pub is_found: bool,
    pub timestamp: Option<i64>,
}

/// Returns an id that the claim should have found, among the last of each partition, in order. Pruning explains only those
/// before the first that the partition has, and that are no newer than every found one.
#[must_use]
pub fn unexplained<Id>(sample: &[Vec<Sampled<Id>>]) -> Option<&Id> {
    let newest = sample.iter().flatten().filter(|it| it.is_found).map(|it| it.timestamp).max();
    let may_be_pruned = |it: &&Sampled<Id>| !it.is_found && Some(it.timestamp) <= newest;
    let expected = sample.iter().flat_map(|ids| ids.iter().skip_while(may_be_pruned));
    expected.filter(|it| !it.is_found).map(|it| &it.id).last()
}

/// What the samples say about the new claim of a consumer that has read before.
#[derive(Debug, PartialEq, Eq)]
pub enum Proof<'a, Id> {
    /// The handler may run.
    Passed,
    /// The claim should have found this id.
    Missing(&'a Id),
    /// The topics have no id to look up.
    NoSample,
}

/// Judges a claim by a sample of each topic. It needs a found id to replace a former claim, which is known to work.
#[must_use]
pub fn proof<Id>(samples: &[Vec<Vec<Sampled<Id>>>], has_former: bool) -> Proof<'_, Id> {
    match samples.iter().find_map(|sample| unexplained(sample)) {
        Some(id) => Proof::Missing(id),
        None if has_former && samples.iter().flatten().all(Vec::is_empty) => Proof::NoSample,
        None => Proof::Passed,
    }
}

/// How a predecessor's table compares ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdColumn {
    Text,
    Uuid,
    Number,
}

impl IdColumn {
    /// Returns how the table would spell a key's id, if that is another key. Its import would then miss the resends.
    #[must_use]
    pub fn respelling(self, id: &str) -> Option<String> {
        let stored = match self {
            Self::Text => None,
            Self::Uuid => Uuid::try_parse(id).ok().map(|id| id.to_string()),
            Self::Number => id.trim().parse::<i128>().ok().map(|id| id.to_string()),
        };
        stored.filter(|stored| stored != id)
    }
}

/// Returns whether an ended switch opens again, because the predecessor has come back and passed a partition's row.
#[must_use]
pub fn has_returned(row: NextOffset, theirs: Option<NextOffset>) -> bool {
    theirs > Some(row)
}

/// Returns whether a switch may end as far as one partition goes, because the consumer will read no record there that only the
/// predecessor has passed. Without a row, it would read the partition from its start.
#[must_use]
pub fn is_handed_over(row: Option<NextOffset>, theirs: Option<NextOffset>, is_empty: bool) -> bool {
    row.map_or(is_empty, |next| Some(next) >= theirs)
}

/// What a progress row needs before its partition opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Gap {
    None,
    /// The predecessor has committed these records, so its table must have the first id among them.
    Check(Range<i64>),
    /// The row went back, as in a restore. The ids that are missing below this offset were lost with their writes.
    Accept(NextOffset),
}

/// Compares the highest offset that a row has `passed` with the committed offsets of its `own` group and of the
/// predecessor's. Missing ids below `accepted` are known to be unapplied.
#[must_use]
pub fn gap(passed: NextOffset, own: Option<NextOffset>, theirs: NextOffset, accepted: NextOffset) -> Gap {
    let start = passed.max(accepted);
    if theirs <= start {
        Gap::None
    } else if own > Some(start) {
        Gap::Accept(theirs)
    } else {
        Gap::Check(start.0..theirs.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(passed: i64, own: Option<i64>, theirs: i64, accepted: i64) -> Gap {
        gap(NextOffset(passed), own.map(NextOffset), NextOffset(theirs), NextOffset(accepted))
    }

    #[test]
    fn the_records_that_only_the_predecessor_has_committed_are_checked() {
        assert_eq!(decide(10, Some(10), 50, 0), Gap::Check(10..50));
        assert_eq!(decide(10, None, 50, 30), Gap::Check(30..50));
    }

    #[test]
    fn pruning_explains_only_the_oldest_missing_ids() {
        let [found, missing] =
            [true, false].map(|is_found| move |id| Sampled { id, is_found, timestamp: Some(id) });
        assert_eq!(unexplained(&[vec![missing(1), found(3)], vec![missing(2)]]), None);
        assert_eq!(unexplained(&[vec![missing(1), found(2)], vec![missing(3)]]), Some(&3));
        assert_eq!(unexplained(&[vec![found(1), missing(2), found(3)]]), Some(&2));
        assert_eq!(unexplained(&[vec![missing(1), missing(2)], vec![]]), Some(&2));
    }

    #[test]
    fn only_a_found_id_lets_a_claim_replace_another() {
        let topic = |is_found| vec![vec![Sampled { id: 1, is_found, timestamp: None }]];
        assert_eq!(proof(&[vec![vec![]], topic(true)], true), Proof::Passed);
        assert_eq!(proof(&[topic(true), topic(false)], false), Proof::Missing(&1));
        assert_eq!(
            [true, false].map(|has_former| proof::<u8>(&[], has_former)),
            [Proof::NoSample, Proof::Passed]
        );
    }

    #[test]
    fn a_typed_column_respells_ids() {
        let id = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
        assert_eq!(IdColumn::Uuid.respelling(&id.to_uppercase()).as_deref(), Some(id));
        assert_eq!(IdColumn::Number.respelling("007").as_deref(), Some("7"));
        assert_eq!([IdColumn::Uuid.respelling(id), IdColumn::Text.respelling("007")], [None, None]);
    }

    #[test]
    fn a_row_that_is_not_behind_needs_no_check() {
        assert_eq!(decide(10, Some(10), 10, 0), Gap::None);
        assert_eq!(decide(10, Some(90), 50, 50), Gap::None);
    }

    #[test]
    fn a_row_that_went_back_applies_what_the_table_lacks() {
        assert_eq!(decide(10, Some(90), 50, 0), Gap::Accept(NextOffset(50)));
    }
}
