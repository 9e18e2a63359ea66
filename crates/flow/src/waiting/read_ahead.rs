//! Limits how many successors of a leased message are read with it. They have its order key, and inherit its lease.

use crate::Millis;

/// How much of one key's work a lease reads ahead. Leasing then costs a few percent of the time.
const READ_AHEAD: Millis = Millis(250);

/// One consumer's read-ahead limit, which follows its handler's speed.
#[derive(Debug)]
pub(super) struct ReadAhead {
    slots: usize,
    max_messages: usize,
    /// How many messages one slot runs in [`READ_AHEAD`].
    per_slot: usize,
    /// How many more messages must succeed with a lease of their own.
    suspects: usize,
}

impl ReadAhead {
    pub(super) fn new(slots: usize, max_messages: usize) -> Self {
        Self { slots, max_messages, per_slot: 0, suspects: 0 }
    }

    /// Returns how many successors to read behind each leased message, and how many in all.
    pub(super) fn successors(&self, leased: usize) -> (usize, usize) {
        if self.suspects > 0 {
            return (0, 0);
        }
        let wanted = self.per_slot.saturating_mul(self.slots).min(self.max_messages);
        (self.per_slot, wanted.saturating_sub(leased))
    }

    /// Records that redelivered messages were rescued. One may have crashed a worker, and only a lease counts crashes.
    pub(super) fn suspect(&mut self, messages: usize) {
        self.suspects = (self.suspects + messages).min(self.max_messages);
    }

    /// Records a committed batch of this many messages.
    pub(super) fn succeeded(&mut self, messages: usize, took: Millis) {
        self.suspects = self.suspects.saturating_sub(messages);
        let per_slot = messages as u64 * READ_AHEAD.0 / took.0.max(1);
        self.per_slot = usize::try_from(per_slot).unwrap_or(usize::MAX).min(self.max_messages);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rescued_suspects_are_not_read_ahead() {
        let mut read_ahead = ReadAhead::new(1, 1_000);
        read_ahead.suspect(2);
        read_ahead.succeeded(1, Millis(10));
        assert_eq!(read_ahead.successors(0), (0, 0));
        read_ahead.succeeded(1, Millis(10));
        assert_eq!(read_ahead.successors(0), (25, 25));
    }
}
