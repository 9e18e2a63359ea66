//! Moves waiting messages to the database when they keep those of other units out of the buffer.

use super::QueueScheduler;
use super::backlog::WaitingUnit;
use crate::{Millis, Order};

/// How long a unit's first message may wait before the unit must make room for the others.
const BLOCKED_AFTER: Millis = Millis(2_000);
/// With fewer waiting messages than this, even the smallest prefetch has room.
const CROWDED: usize = 8;

impl QueueScheduler {
    /// Returns the units that wait for a retry, unless no other message could run in their place.
    pub(super) fn waiting_units(&self) -> impl Iterator<Item = WaitingUnit> {
        let has_others = self.config.order != Order::Partition || self.backlog.has_seen_several_units;
        self.backlog.waiting_units(self.now).take_while(move |_| has_others)
    }

    /// Returns whether a unit will have waited too long by its next retry.
    pub(super) fn is_blocked(&self, unit: &WaitingUnit) -> bool {
        unit.since + BLOCKED_AFTER <= unit.retry_at.max(self.now)
    }

    pub(super) fn make_room(&mut self) {
        if !self.may_rescue() || self.config.is_leased || self.probe.is_some() {
            return;
        }
        let is_full = self.is_half_blocked();
        if !is_full && !self.is_blocking_keys() {
            return;
        }
        let units =
            self.waiting_units().filter(|unit| self.is_blocked(unit) && (is_full || unit.is_failing_key));
        for unit in units.collect::<Vec<_>>() {
            self.rescue(unit.last);
            if is_full {
                // In an outage the next messages fail too, and the whole queue would follow.
                self.rescue_throttle.charge(self.now, unit.messages);
            }
        }
    }

    /// Returns whether blocked units take half of what a broker may send, and the throttle lets them move.
    fn is_half_blocked(&self) -> bool {
        let is_half =
            |messages, bytes| messages >= self.config.max_messages / 2 || bytes >= self.config.max_bytes / 4;
        if self.rescue_throttle.until(self.now).is_some()
            || !is_half(self.backlog.entries.len(), self.backlog.bytes)
        {
            return false;
        }
        let blocked = self.waiting_units().filter(|unit| self.is_blocked(unit));
        let (messages, bytes) =
            blocked.fold((0, 0), |(messages, bytes), unit| (messages + unit.messages, bytes + unit.bytes));
        is_half(messages, bytes)
    }

    /// Returns whether the broker may be holding back other keys, which share its ordering unit with a failing one. In an
    /// outage, those would fail too.
    fn is_blocking_keys(&self) -> bool {
        self.config.order == Order::Key
            && self.backlog.ready.is_empty()
            && !self.policy.is_circuit_open()
            && self.backlog.entries.len().saturating_sub(self.running_messages) >= CROWDED
    }
}
