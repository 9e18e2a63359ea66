use std::collections::BTreeMap;

use crate::{NextOffset, Offset};

/// Tracks the offset below which a lane has processed every record.
///
/// Compaction and transaction markers leave gaps, so offsets are never assumed to be contiguous. The watermark is the
/// lowest fetched but unfinished offset, or the fetch position if there is none. This is invariant 2 of the offset rule in
/// `log/mod.rs`.
#[derive(Clone, Debug)]
pub(crate) struct Watermark {
    /// Maps each unfinished record to the start of the gap before it.
    unfinished: BTreeMap<Offset, Offset>,
    /// The fetch position, or `None` until the log start is known.
    fetch_position: Option<NextOffset>,
}

impl Watermark {
    pub(crate) fn new(start: Option<NextOffset>) -> Self {
        Self { unfinished: BTreeMap::new(), fetch_position: start }
    }

    /// Returns whether a record was fetched before, or lies below where reading started.
    pub(crate) fn has_passed(&self, offset: Offset) -> bool {
        self.fetch_position >= Some(offset.next())
    }

    pub(crate) fn fetched(&mut self, offset: Offset) {
        debug_assert!(!self.has_passed(offset), "{offset:?} would move the watermark back: {self:?}");
        let gap = self.fetch_position.map_or(offset, |fetch_position| offset.min(Offset(fetch_position.0)));
        self.unfinished.insert(offset, gap);
        self.reached(offset.next());
    }

    /// Finishes a record and the gap before it, and returns the start of that gap.
    pub(crate) fn finished(&mut self, offset: Offset) -> Option<Offset> {
        self.unfinished.remove(&offset)
    }

    /// Returns the start of the gap before an unfinished record.
    pub(crate) fn gap(&self, offset: Offset) -> Option<Offset> {
        self.unfinished.get(&offset).copied()
    }

    /// Advances the fetch position. Every record before it must have been passed to `fetched`.
    pub(crate) fn reached(&mut self, position: NextOffset) {
        self.fetch_position = self.fetch_position.max(Some(position));
    }

    /// Returns the unfinished offsets in ascending order.
    pub(crate) fn unfinished(&self) -> impl ExactSizeIterator<Item = Offset> {
        self.unfinished.keys().copied()
    }

    /// Returns the watermark, or `None` until the log start is known.
    pub(crate) fn next(&self) -> Option<NextOffset> {
        self.lowest(self.unfinished().next())
    }

    /// Returns what [`Self::next`] will be once `taken` is finished. `taken` must be sorted and not empty.
    pub(crate) fn next_without(&self, taken: &[Offset]) -> NextOffset {
        debug_assert!(!taken.is_empty() && taken.is_sorted(), "a batch has the offsets {taken:?}");
        let other = self.unfinished().find(|offset| taken.binary_search(offset).is_err());
        self.lowest(other).unwrap_or_else(|| NextOffset(taken.first().map_or(0, |first| first.0)))
    }

    pub(crate) fn lowest(&self, unfinished: Option<Offset>) -> Option<NextOffset> {
        unfinished.map(|offset| NextOffset(offset.0)).or(self.fetch_position)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn watermark_is_the_lowest_record_not_finished(
            start in prop::option::of(0_i64..5),
            gaps in prop::collection::vec(0_i64..4, 1..40),
            finish in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
            idle in 0_i64..3,
        ) {
            let mut watermark = Watermark::new(start.map(NextOffset));
            let mut fetched = Vec::new();
            let mut at = start.unwrap_or(7);
            for gap in gaps {
                at += gap;
                watermark.fetched(Offset(at));
                fetched.push(at);
                at += 1;
            }
            at += idle;
            watermark.reached(NextOffset(at));

            let mut finished = BTreeSet::new();
            for index in finish {
                let offset = *index.get(&fetched);
                let unfinished = |without: Option<i64>| {
                    let open = |o: &&i64| !finished.contains(*o) && Some(**o) != without;
                    fetched.iter().find(open).copied().unwrap_or(at)
                };
                prop_assert_eq!(watermark.next(), Some(NextOffset(unfinished(None))));
                prop_assert_eq!(watermark.next_without(&[Offset(offset)]), NextOffset(unfinished(Some(offset))));
                watermark.finished(Offset(offset));
                finished.insert(offset);
            }
        }
    }

    #[test]
    fn is_unknown_until_the_log_start_is_known() {
        assert_eq!(Watermark::new(None).next(), None);
    }

    #[test]
    fn position_never_moves_the_watermark_back() {
        let mut watermark = Watermark::new(Some(NextOffset(5)));
        watermark.reached(NextOffset(3));
        assert_eq!(watermark.next(), Some(NextOffset(5)));
    }
}
