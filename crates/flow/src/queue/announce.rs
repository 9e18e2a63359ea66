//! Chooses the message that follows a batch in its slot. See [`Chains`].

use super::backlog::{Backlog, Entry};
use super::{QueueAction, QueueBatch, QueueScheduler, Ticket};
use crate::Millis;
use crate::handler::chains::Chains;

impl Entry {
    /// Returns whether its next batch only calls the handler, for the first time.
    fn is_plain(&self) -> bool {
        let needs_care = self.is_retry() || self.retry.park || self.is_rescued || self.runs_alone;
        !needs_care && !self.arrival.redelivered && !self.arrival.was_tried
    }
}

impl Backlog {
    /// Returns the ready messages in the order in which they start. Some appear twice.
    pub(super) fn ready_in_order<'a>(
        &'a self,
        chains: &'a Chains<Ticket>,
        now: Millis,
    ) -> impl Iterator<Item = &'a Ticket> + Clone {
        let due = chains.due().iter().filter(|ticket| self.ready.contains(ticket));
        due.chain(self.unannounced(chains, now)).chain(&self.ready)
    }

    fn unannounced<'a>(
        &'a self,
        chains: &'a Chains<Ticket>,
        now: Millis,
    ) -> impl Iterator<Item = &'a Ticket> + Clone {
        self.ready.iter().filter(move |ticket| !chains.is_announced(now, **ticket))
    }
}

impl QueueScheduler {
    /// Sets [`QueueBatch::next`] for the batches that the actions from this index on start.
    pub(super) fn announce(&mut self, first_action: usize) {
        self.chains.dispatched();
        let are_others_waiting = !self.backlog.retries.is_empty() || !self.passed_over.is_empty();
        if !self.config.chains || self.config.batch_size > 1 || are_others_waiting {
            return;
        }
        let mut actions = std::mem::take(&mut self.actions);
        for action in &mut actions[first_action..] {
            if let QueueAction::Start(batch) = action
                && let Some(next) = self.next_after(batch)
            {
                batch.next = Some(next);
                self.chains.announce(self.now, batch.id, next);
                self.batches.entry(batch.id).and_modify(|running| running.next = Some(next));
            }
        }
        self.actions = actions;
    }

    fn next_after(&self, batch: &QueueBatch) -> Option<Ticket> {
        let (entries, running) = (&self.backlog.entries, batch.tickets[0]);
        let own = entries.get(&running).filter(|entry| entry.is_plain())?;
        // Without a spare message for each other slot, one would take an announced message and race with its claim.
        let mut unannounced = self.backlog.unannounced(&self.chains, self.now);
        let has_spares = unannounced.clone().nth(self.config.max_running - 1).is_some();
        let ready = unannounced.next().copied();
        let next = ready.into_iter().chain(self.backlog.unit_from(running).nth(1)).min()?;
        let entry = &entries[&next];
        (entry.is_plain() && entry.arrival.group == own.arrival.group && (has_spares || Some(next) != ready))
            .then_some(next)
    }
}
