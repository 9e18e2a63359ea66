//! Limits the work that is spent on failing messages while none succeeds.
//!
//! Only trying a message shows whether it fails like the ones before it. A run of failures may be one tenant's, so the
//! worker gets through a buffer of them in seconds. The longer the run, the likelier an outage, and the slower it goes.

use crate::Millis;

/// The first cost of a message, at which a full buffer takes 20 seconds.
const FIRST_COST: u64 = 20;
/// The cost doubles after this many messages, which is about one buffer.
const DOUBLING: u64 = 1_024;
/// The cost stops growing at about a second.
const MAX_DOUBLINGS: u64 = 6;

/// Turns messages into waiting time. Replace it with the default after a success.
/// `a_total_outage_is_neither_hammered_nor_poured_into_the_database` shows the calls and rescues that it saves.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Throttle {
    messages: u64,
    until: Millis,
}

impl Throttle {
    pub(crate) fn charge(&mut self, now: Millis, messages: usize) {
        let cost = FIRST_COST << (self.messages / DOUBLING).min(MAX_DOUBLINGS);
        self.until = self.until.max(now) + Millis(cost * messages as u64);
        self.messages += messages as u64;
    }

    /// Returns when work may continue, unless it may now.
    pub(crate) fn until(self, now: Millis) -> Option<Millis> {
        (now < self.until).then_some(self.until)
    }
}
