//! Divides the worker's prefetch among a connection's links.
//!
//! Credit is never revoked while a link is read: the client fails the link if a message that was already in flight
//! then exceeds it. So it is granted in steps that fit the byte budget even if the next messages are large.

use std::collections::HashMap;

/// The least that one credit reserves of the byte budget: the largest message of the Standard tier.
const MIN_RESERVED_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LinkId(u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The worker has not asked for messages yet.
    #[default]
    Waiting,
    Reading,
    Closing,
}

#[derive(Debug, Default)]
pub(crate) struct CreditLedger {
    pub phase: Phase,
    pub prefetch: usize,
    pub max_bytes: usize,
    /// The size of the largest recent message. It shrinks with each smaller one.
    recent_bytes: usize,
    links: HashMap<LinkId, LinkUsage>,
    last_id: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct LinkUsage {
    /// How many more messages the broker may send.
    credit: usize,
    /// How many messages are in the buffer or with the worker.
    in_flight: usize,
    in_flight_bytes: usize,
}

impl CreditLedger {
    pub fn add_link(&mut self) -> LinkId {
        self.last_id += 1;
        self.links.insert(LinkId(self.last_id), LinkUsage::default());
        LinkId(self.last_id)
    }

    pub fn remove_link(&mut self, link: LinkId) {
        self.links.remove(&link);
    }

    pub fn links(&self) -> usize {
        self.links.len()
    }

    pub fn is_open(&self, link: LinkId) -> bool {
        self.phase != Phase::Closing && self.links.contains_key(&link)
    }

    pub fn in_flight_on(&self, link: LinkId) -> usize {
        self.links.get(&link).map_or(0, |usage| usage.in_flight)
    }

    pub fn credit_of(&self, link: LinkId) -> usize {
        self.links.get(&link).map_or(0, |usage| usage.credit)
    }

    pub fn in_flight(&self) -> usize {
        self.links.values().map(|usage| usage.in_flight).sum()
    }

    pub fn record_arrival(&mut self, link: LinkId, bytes: usize) {
        self.recent_bytes = bytes.max(self.recent_bytes - self.recent_bytes / 64);
        if let Some(usage) = self.links.get_mut(&link) {
            (usage.credit, usage.in_flight) = (usage.credit.saturating_sub(1), usage.in_flight + 1);
            usage.in_flight_bytes += bytes;
        }
    }

    pub fn record_settlement(&mut self, link: LinkId, bytes: usize) {
        if let Some(usage) = self.links.get_mut(&link) {
            usage.in_flight = usage.in_flight.saturating_sub(1);
            usage.in_flight_bytes = usage.in_flight_bytes.saturating_sub(bytes);
        }
    }

    /// Returns the most credit that the byte budget allows a link, which gets one of this many `parts`.
    fn max_credit(&self, link: LinkId, parts: usize) -> usize {
        let in_flight_bytes: usize = self.links.values().map(|usage| usage.in_flight_bytes).sum();
        let fitting =
            self.max_bytes.saturating_sub(in_flight_bytes) / self.recent_bytes.max(MIN_RESERVED_BYTES);
        let others = self.links.values().map(|usage| usage.credit).sum::<usize>() - self.credit_of(link);
        // The credit of idle links must not stop a busy one from filling a batch. After a huge message, a small one
        // that waits for a retry must not stop the queue.
        let has_room = fitting > 0 || in_flight_bytes < self.max_bytes / 2;
        (fitting / parts).min(fitting.saturating_sub(others)).max(usize::from(has_room))
    }

    /// Raises a link's credit if that is worth a frame, and returns its new total.
    pub fn grant(&mut self, link: LinkId, is_session: bool) -> Option<u32> {
        if self.phase != Phase::Reading {
            return None;
        }
        // A blocked session must leave room for the sessions that are not accepted yet.
        let parts = if is_session { self.links.len().max(2) } else { 1 };
        let (share, max_credit) = (self.prefetch / parts, self.max_credit(link, parts));
        let reserved: usize = self.links.values().map(|usage| usage.credit + usage.in_flight).sum();
        let free =
            self.prefetch.saturating_sub(reserved).min(max_credit.saturating_sub(self.credit_of(link)));
        let usage = self.links.get_mut(&link)?;
        let own = usage.credit + usage.in_flight;
        // Every link may have one message, because idle links can hold all the credit.
        let extra = share.saturating_sub(own).min(free).max(usize::from(own == 0));
        if extra == 0 || (usage.credit > 0 && extra < share.min(max_credit) / 4) {
            return None;
        }
        usage.credit += extra;
        Some(u32::try_from(usage.credit).unwrap_or(u32::MAX))
    }
}
