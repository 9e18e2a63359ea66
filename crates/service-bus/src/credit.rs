//! Divides the worker's prefetch among a connection's links.
//!
//! Credit is never revoked while a link is read: the client fails the link if a message that was already in flight
//! then exceeds it.

use std::collections::HashMap;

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
    links: HashMap<LinkId, LinkUsage>,
    last_id: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct LinkUsage {
    /// How many more messages the broker may send.
    credit: usize,
    /// How many messages are in the buffer or with the worker.
    held: usize,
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

    pub fn held_by(&self, link: LinkId) -> usize {
        self.links.get(&link).map_or(0, |usage| usage.held)
    }

    pub fn credit_of(&self, link: LinkId) -> usize {
        self.links.get(&link).map_or(0, |usage| usage.credit)
    }

    pub fn held(&self) -> usize {
        self.links.values().map(|usage| usage.held).sum()
    }

    pub fn record_arrival(&mut self, link: LinkId) {
        if let Some(usage) = self.links.get_mut(&link) {
            (usage.credit, usage.held) = (usage.credit.saturating_sub(1), usage.held + 1);
        }
    }

    pub fn record_settlement(&mut self, link: LinkId) {
        if let Some(usage) = self.links.get_mut(&link) {
            usage.held = usage.held.saturating_sub(1);
        }
    }

    /// Raises a link's credit if that is worth a frame, and returns its new total.
    pub fn grant(&mut self, link: LinkId, is_session: bool) -> Option<u32> {
        if self.phase != Phase::Reading {
            return None;
        }
        // A blocked session must leave room for the sessions that are not accepted yet.
        let share = if is_session { self.prefetch / self.links.len().max(2) } else { self.prefetch };
        let reserved: usize = self.links.values().map(|usage| usage.credit + usage.held).sum();
        let free = self.prefetch.saturating_sub(reserved);
        let usage = self.links.get_mut(&link)?;
        let own = usage.credit + usage.held;
        // Every link may have one message, because idle links can hold all the credit.
        let extra = share.saturating_sub(own).min(free).max(usize::from(own == 0));
        if extra == 0 || (usage.credit > 0 && extra < share / 4) {
            return None;
        }
        usage.credit += extra;
        Some(u32::try_from(usage.credit).unwrap_or(u32::MAX))
    }
}
