use std::collections::BTreeMap;

use super::{NextOffset, Offset};

/// A set of offsets, stored as disjoint, non-adjacent, half-open ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offsets(BTreeMap<Offset, NextOffset>);

impl Offsets {
    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the ranges in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = (Offset, NextOffset)> {
        self.0.iter().map(|(&first, &end)| (first, end))
    }

    /// Adds the offsets in `first..end`.
    pub fn insert(&mut self, first: Offset, end: NextOffset) {
        let (mut first, mut end) = (first, end);
        while let Some((&other, &other_end)) = self.0.range(..=Offset(end.0)).next_back()
            && other_end.0 >= first.0
        {
            self.0.remove(&other);
            (first, end) = (first.min(other), end.max(other_end));
        }
        self.0.insert(first, end);
    }

    /// Returns whether the set contains `offset`.
    #[must_use]
    pub fn contains(&self, offset: Offset) -> bool {
        self.0.range(..=offset).next_back().is_some_and(|(_, end)| offset.0 < end.0)
    }

    /// Returns the offsets in `0..end` that are not in the set.
    pub(crate) fn gaps_below(&self, end: NextOffset) -> Self {
        let (mut gaps, mut at) = (Self::default(), 0);
        for (first, next) in self.ranges().chain([(Offset(end.0), end)]) {
            let first = first.0.min(end.0);
            if at < first {
                gaps.insert(Offset(at), NextOffset(first));
            }
            at = at.max(next.0);
        }
        gaps
    }

    pub(crate) fn remove_from(&mut self, limit: NextOffset) {
        let above = self.0.split_off(&Offset(limit.0));
        drop(above);
        if let Some(mut last) = self.0.last_entry() {
            let end = last.get_mut();
            *end = (*end).min(limit);
        }
    }

    pub(crate) fn remove_below(&mut self, limit: NextOffset) {
        while let Some((&first, &end)) = self.0.first_key_value()
            && first.0 < limit.0
        {
            self.0.remove(&first);
            if end > limit {
                self.0.insert(Offset(limit.0), end);
            }
        }
    }
}

/// Offsets processed out of order, at or above the progress row's `next`.
///
/// They need their own check, because the database can lose their commits without `next` decreasing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutOfOrderOffsets {
    /// The offsets acknowledged in this epoch. The row covers them unless the database lost commits.
    pub relied: Offsets,
    /// The offsets that this transaction processes and adds to the row.
    pub added: Offsets,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn elements(offsets: &Offsets) -> BTreeSet<i64> {
        offsets.ranges().flat_map(|(first, end)| first.0..end.0).collect()
    }

    proptest! {
        #[test]
        fn matches_a_set_and_keeps_its_ranges_apart(
            steps in prop::collection::vec((any::<bool>(), 0_i64..50, 1_i64..6), 0..40),
        ) {
            let (mut offsets, mut expected) = (Offsets::default(), BTreeSet::new());
            for (insert, at, length) in steps {
                if insert {
                    offsets.insert(Offset(at), NextOffset(at + length));
                    expected.extend(at..at + length);
                } else {
                    offsets.remove_below(NextOffset(at));
                    expected.retain(|offset| *offset >= at);
                }
                prop_assert_eq!(elements(&offsets), expected.clone());
                let ranges: Vec<_> = offsets.ranges().collect();
                prop_assert!(ranges.windows(2).all(|pair| pair[0].1.0 < pair[1].0.0));
            }
        }
    }
}
