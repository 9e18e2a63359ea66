//! A queue that hides delivered messages, gives a unit to one process at a time, and drops at a delivery limit.

use handstamp_flow::Millis;
use handstamp_flow::queue::{Arrival, Settlement};

use super::scenario::{Behaviour, Scenario};

#[derive(Clone, Copy, Debug)]
pub(super) struct Receipt {
    pub(super) message: usize,
    pub(super) delivery: u32,
}

#[derive(Clone, Default)]
struct Slot {
    deliveries: u32,
    failures: u32,
    holder: Option<u64>,
    hidden_until: u64,
    /// The limit for extensions.
    deadline: u64,
    is_removed: bool,
}

pub(super) struct Broker {
    slots: Vec<Slot>,
    pub(super) remaining: usize,
    pub(super) dropped: Vec<usize>,
    /// Whether a waiting receive may now find a message.
    pub(super) has_changed: bool,
}

impl Broker {
    pub(super) fn new(messages: usize) -> Self {
        Self {
            slots: vec![Slot::default(); messages],
            remaining: messages,
            dropped: Vec::new(),
            has_changed: false,
        }
    }

    pub(super) fn receive(
        &mut self,
        scenario: &Scenario,
        now: u64,
        process: u64,
        room: usize,
    ) -> Vec<(Receipt, Arrival)> {
        let (limits, mut received, mut locked) = (scenario.limits, Vec::new(), Vec::new());
        let end = |hold: Option<Millis>| hold.map_or(u64::MAX, |hold| now + hold.0);
        for (index, (slot, message)) in self.slots.iter_mut().zip(&scenario.messages).enumerate() {
            if message.sent > now || received.len() == room {
                break;
            }
            if slot.is_removed || message.unit.is_some_and(|unit| locked.contains(&unit)) {
                continue;
            }
            if slot.hidden_until > now {
                locked.extend(message.unit.filter(|_| slot.holder != Some(process)));
            } else if limits.deliveries == Some(slot.deliveries) {
                slot.is_removed = true;
                self.remaining -= 1;
                self.dropped.push(index);
            } else {
                slot.deliveries += 1;
                (slot.holder, slot.deadline) = (Some(process), end(limits.max_hold));
                slot.hidden_until = slot.deadline.min(end(limits.hold));
                let arrival = Arrival {
                    unit: message.unit,
                    bytes: message.bytes,
                    redelivered: slot.deliveries > 1,
                    deliveries: scenario.counts_deliveries.then_some(slot.deliveries),
                    malformed: message.behaviour == Behaviour::Malformed,
                    failures: slot.failures,
                    ..Arrival::default()
                };
                received.push((Receipt { message: index, delivery: slot.deliveries }, arrival));
            }
        }
        received
    }

    /// Counts the messages that a process has been sent and has not settled.
    pub(super) fn outstanding(&self, now: u64, process: u64) -> usize {
        let is_in_flight =
            |slot: &&Slot| slot.holder == Some(process) && !slot.is_removed && slot.hidden_until > now;
        self.slots.iter().filter(is_in_flight).count()
    }

    fn in_flight(&mut self, now: u64, receipt: Receipt) -> Option<&mut Slot> {
        Some(&mut self.slots[receipt.message])
            .filter(|slot| !slot.is_removed && slot.deliveries == receipt.delivery && slot.hidden_until > now)
    }

    pub(super) fn ack(&mut self, now: u64, receipt: Receipt) -> Settlement {
        let Some(slot) = self.in_flight(now, receipt) else { return Settlement::Expired };
        slot.is_removed = true;
        self.remaining -= 1;
        self.has_changed = true;
        Settlement::Done
    }

    pub(super) fn extend(&mut self, now: u64, receipt: Receipt, hold: Millis) -> Settlement {
        let Some(slot) = self.in_flight(now, receipt) else { return Settlement::Expired };
        slot.hidden_until = slot.deadline.min(now + hold.0);
        Settlement::Done
    }

    pub(super) fn defer(&mut self, now: u64, receipt: Receipt, failures: u32, delay: Millis) {
        self.slots[receipt.message].failures = failures;
        self.extend(now, receipt, delay);
    }

    /// Ends every hold. A worker learns of that when it next extends or acknowledges.
    pub(super) fn expire_holds(&mut self) {
        for slot in self.slots.iter_mut().filter(|slot| slot.holder.is_some()) {
            slot.hidden_until = 0;
        }
        self.has_changed = true;
    }

    /// Returns a process's messages, unless they stay hidden until their hold ends.
    pub(super) fn disconnect(&mut self, scenario: &Scenario, process: u64) {
        for slot in self.slots.iter_mut().filter(|slot| slot.holder == Some(process)) {
            slot.holder = None;
            if scenario.limits.hold.is_none() {
                slot.hidden_until = 0;
            }
        }
        self.has_changed = true;
    }
}
