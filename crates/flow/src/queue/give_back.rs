//! Returns the messages that a busy worker has leased and not started, so that another worker can run them.

use super::backlog::{Backlog, Entry};
use super::scheduler::SourceState;
use super::{QueueAction, QueueScheduler, Ticket};
use crate::Millis;

/// How long a message may wait for its first call. Only a source that keeps order itself can take one back.
const MAX_WAIT: Millis = Millis(1_000);
/// How long a worker then leaves them to the others, which outlasts their polls.
const BUSY_FOR: Millis = Millis(3_000);

impl QueueScheduler {
    /// Returns when the first messages of units must go back: all that are due, and at least the next.
    fn unstarted(&self) -> impl Iterator<Item = (Millis, Ticket)> {
        let is_connected = matches!(self.source, SourceState::Open | SourceState::Draining(_));
        let can_return = self.config.is_leased && is_connected && self.probe.is_none();
        let Backlog { entries, ready, retries, .. } = &self.backlog;
        // Tickets are in the order received, so none after the first recent one is due sooner.
        let ready = ready.iter().scan(false, |is_recent, ticket| {
            let Entry { received, unstarted_since, .. } = entries[ticket];
            let next = unstarted_since == Some(received) && self.now < received + MAX_WAIT;
            (!std::mem::replace(is_recent, next)).then_some(ticket)
        });
        let heads = ready.chain(retries).take_while(move |_| can_return);
        heads.filter_map(|ticket| Some((entries[ticket].unstarted_since? + MAX_WAIT, *ticket)))
    }

    pub(super) fn next_give_back(&self) -> Option<Millis> {
        self.unstarted().map(|(at, _)| at).min()
    }

    pub(super) fn give_back(&mut self) {
        let heads: Vec<_> = self.unstarted().filter(|(at, _)| *at <= self.now).collect();
        let tickets: Vec<_> = heads.into_iter().flat_map(|(_, head)| self.backlog.unit_from(head)).collect();
        if tickets.is_empty() {
            return;
        }
        for &ticket in &tickets {
            let entry = self.backlog.remove(ticket);
            debug_assert!(entry.is_some_and(|entry| !entry.is_running));
        }
        self.batcher.remove(&tickets);
        // The handler is slower than the window assumed.
        self.window = self.config.max_running;
        if !self.batches.is_empty() {
            self.busy_until = self.now + BUSY_FOR;
        }
        self.actions.push(QueueAction::GiveBack(tickets));
    }
}
