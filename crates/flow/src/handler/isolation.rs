//! Limits how long the suspects of a crash keep a process's other batches waiting.
//!
//! A crash makes suspects of all running messages, which may be hundreds. So suspects run alone for a minute in all, and
//! then beside other batches. One more may run at a time for each that survives, so each further crash involves fewer.

use crate::{MAX_ISOLATION, Millis};

/// The most suspects that run at once. Five halvings leave one, and it takes eight crashes beside others to park a message.
const MAX_SUSPECTS: usize = 32;

/// The time and the places that a process's suspects share. It lasts for as long as any of them waits or runs.
#[derive(Debug, Default)]
pub struct IsolationBudget {
    survivors: usize,
}

impl IsolationBudget {
    /// How long suspects run alone, from the arrival of the first.
    pub const TIME_ALONE: Millis = MAX_ISOLATION;
    /// How long a running batch keeps a suspect waiting. The batch itself may take hours.
    pub const MAX_BLOCKING: Millis = MAX_ISOLATION;

    /// Returns how many suspects may run at once.
    #[must_use]
    pub fn places(&self) -> usize {
        MAX_SUSPECTS.min(self.survivors + 1)
    }

    /// Records that a suspect has ended, or has run for [`Self::MAX_BLOCKING`]. Returns how many places that adds.
    pub fn survived(&mut self) -> usize {
        let before = self.places();
        self.survivors += 1;
        self.places() - before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_double_with_each_wave_of_survivors_up_to_a_limit() {
        let mut budget = IsolationBudget::default();
        let mut places = budget.places();
        for expected in [1, 2, 4, 8, 16, 32, 32] {
            assert_eq!((places, budget.places()), (expected, expected));
            places += (0..expected).map(|_| budget.survived()).sum::<usize>();
        }
    }
}
