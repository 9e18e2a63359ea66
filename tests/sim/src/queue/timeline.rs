//! The clock, and the events that lie ahead.

use std::collections::BTreeMap;

use handstamp_flow::queue::{QueueEvent, Ticket};
use handstamp_flow::{BatchId, Millis};

use super::broker::Receipt;

/// Something that happens to one worker process.
#[derive(Debug)]
pub(super) enum Input {
    Event(QueueEvent),
    Ack(Vec<(Ticket, Receipt)>),
    Extend(Vec<(Ticket, Receipt)>, Millis),
    BatchEnds(BatchId),
    /// Its pending receive may be able to return.
    Poll,
    Disconnect,
    Kill,
}

#[derive(Debug)]
pub(super) enum Occurrence {
    Spawn,
    Publish,
    /// A kill, shutdown or disconnect of any worker.
    Fault,
    /// The broker loses all holds, as in a failover, while the connections stay open.
    HoldsLost,
    Process(u64, Input),
}

#[derive(Default)]
pub(super) struct Timeline {
    pub(super) now: u64,
    scheduled: u64,
    events: BTreeMap<(u64, u64), Occurrence>,
}

impl Timeline {
    pub(super) fn after(&mut self, delay: u64, occurrence: Occurrence) {
        self.scheduled += 1;
        self.events.insert((self.now + delay, self.scheduled), occurrence);
    }

    /// Advances to the next event, or to `wakeup` (a time and a process) if that is earlier.
    pub(super) fn advance(&mut self, wakeup: Option<(u64, u64)>) -> Option<Occurrence> {
        let next = self.events.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        if let Some((at, process)) = wakeup.filter(|(at, _)| *at < next) {
            self.now = self.now.max(at);
            return Some(Occurrence::Process(process, Input::Event(QueueEvent::Tick)));
        }
        let ((at, _), occurrence) = self.events.pop_first()?;
        self.now = at;
        Some(occurrence)
    }
}
