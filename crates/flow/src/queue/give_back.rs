//! Returns the messages that a busy worker has leased and not started, so that another worker can run them.

use super::backlog::{Backlog, Entry};
use super::scheduler::SourceState;
use super::{QueueAction, QueueScheduler, Ticket};
use crate::Millis;

/// How long a message may wait for its first call. Only a source that keeps order itself can take one back.
const MAX_WAIT: Millis = Millis(1_000);
/// How long a worker then leaves them to the others, which outlasts their polls.
pub(crate) const BUSY_FOR: Millis = Millis(3_000);

impl QueueScheduler {
    /// Returns the unstarted first messages of units, each with the time to give it back. The list has all that are due,
    /// and the next one.
    fn unstarted(&self) -> Vec<(Millis, Ticket)> {
        let is_connected = matches!(self.source, SourceState::Open | SourceState::Draining(_));
        if !self.config.is_leased || !is_connected || self.probe.is_some() {
            return Vec::new();
        }
        let Backlog { entries, ready, retries, .. } = &self.backlog;
        let with_deadline = |ticket: &Ticket| Some((entries[ticket].unstarted_since? + MAX_WAIT, *ticket));
        let mut heads = Vec::new();
        for ticket in ready {
            heads.extend(with_deadline(ticket));
            // Tickets are in the order received, so none after the first recent one is due sooner.
            let Entry { received, unstarted_since, .. } = entries[ticket];
            if unstarted_since == Some(received) && self.now < received + MAX_WAIT {
                break;
            }
        }
        heads.extend(retries.iter().filter_map(with_deadline));
        heads
    }

    pub(super) fn next_give_back(&self) -> Option<Millis> {
        self.unstarted().into_iter().map(|(at, _)| at).min()
    }

    pub(super) fn give_back(&mut self) {
        let due = self.unstarted().into_iter().filter(|(at, _)| *at <= self.now);
        let tickets: Vec<_> = due.flat_map(|(_, head)| self.backlog.unit_from(head)).collect();
        if tickets.is_empty() {
            return;
        }
        // The slots that retries may not take are still free for untried messages.
        let has_room = self.batches.len() < self.config.max_running
            && !self.retry_slots.admit(self.now, false)
            && tickets.iter().all(|ticket| self.backlog.entries[ticket].is_retry());
        self.line_up();
        for &ticket in &tickets {
            let entry = self.backlog.remove(ticket);
            debug_assert!(entry.is_some_and(|entry| !entry.is_running));
        }
        self.batcher.remove(&tickets);
        // The handler is slower than the window assumed.
        self.window = self.config.max_running;
        if !self.batches.is_empty() && !has_room {
            self.busy_until = self.now + BUSY_FOR;
        }
        self.actions.push(QueueAction::GiveBack(tickets));
    }
}
