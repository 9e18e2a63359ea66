//! Decides which messages run next.

use super::backlog::Backlog;
use super::protocol::convicting_crashes;
use super::scheduler::SourceState;
use super::{ParkReason, QueueAction, QueueBatch, QueueScheduler, Ticket};
use crate::handler::crash::probation_end;
use crate::handler::retry::RetryState;
use crate::{BatchId, BatchMode, BatchReport, MAX_CRASHES, Millis, OnFailure, Outcome};

impl QueueScheduler {
    pub(super) fn dispatch(&mut self) {
        self.actions.extend(self.policy.tick(self.now).map(QueueAction::BatchMode));
        while let Some((ticket, parks)) = self.policy.release(self.now) {
            self.backlog.entries.entry(ticket).and_modify(|entry| entry.retry.park |= parks);
            self.backlog.schedule(ticket, self.now);
        }
        self.backlog.wake(self.now);
        self.backoffs.retain(|_, until| *until > self.now);
        self.check_rescue();
        self.give_back();
        let slots = if self.policy.mode() == BatchMode::Turns { 1 } else { self.config.max_running };
        let first_action = self.actions.len();
        while self.probe.is_none()
            && let Some(first) = self.next_ready(slots)
        {
            self.start(first, slots);
        }
        self.announce(first_action);
    }

    fn next_ready(&mut self, slots: usize) -> Option<Ticket> {
        let Backlog { entries, ready, retries, rescued, .. } = &self.backlog;
        let group = |ticket: &Ticket| entries.get(ticket)?.arrival.group;
        let is_busy = |group| self.running_groups.values().any(|running| *running == group);
        let is_free = |ticket: &&Ticket| !group(ticket).is_some_and(is_busy);
        let untried = self
            .first_in_line(self.backlog.ready_in_order(&self.chains, self.now).filter(is_free))
            .filter(|_| self.policy.admit(self.now, RetryState::default()));
        // A group is a single slot.
        let yielded = untried.and_then(group).filter(|_| self.retry_slots.yields(self.now));
        let retries = retries.iter().filter(|ticket| {
            group(ticket).is_none_or(|group| Some(group) != yielded && !self.backoffs.contains_key(&group))
        });
        let retry = self.first_in_line(retries.filter(is_free)).filter(|ticket| {
            self.retry_slots.admit(self.now, untried.is_some())
                && self.policy.admit(self.now, entries[ticket].retry)
        });
        let has_slot = self.batches.len() < slots;
        // The running batches may be waiting for a rescue, so that has a slot of its own.
        if self.batches.len() >= slots + usize::from(*rescued > 0) {
            return None;
        }
        // No handler may crash the process before the rescued messages are safe.
        let is_rescuing = *rescued > 0
            && (self.batches.values().any(|batch| batch.store.is_some())
                || ready.iter().any(|ticket| entries[ticket].is_rescued));
        let call = match self.source {
            SourceState::Open if !is_rescuing => self
                .first_in_line(retry.into_iter().chain(untried.filter(|_| self.lingers_until().is_none()))),
            SourceState::Open => None,
            // Finish parking, or the next worker would call the handler again.
            SourceState::Draining(deadline) if self.now < deadline => None,
            _ => return None,
        };
        let save = || ready.iter().find(|ticket| entries[ticket].retry.park || entries[ticket].is_rescued);
        call.or_else(save).copied().filter(|first| has_slot || entries[first].is_stored_next())
    }

    /// Returns until when the messages wait for more, if they are too few for another batch.
    pub(super) fn lingers_until(&self) -> Option<Millis> {
        let until = self.policy.lingers_until(self.now).filter(|_| !self.backlog.ready.is_empty())?;
        let waiting = self.backlog.entries.len().saturating_sub(self.running_messages);
        (waiting < self.policy.small_batch().min(self.batch_limit())).then_some(until)
    }

    /// Returns how many messages a batch may have now.
    #[must_use]
    pub fn batch_limit(&self) -> usize {
        if self.policy.allows_several() { self.batcher.limit() } else { 1 }
    }

    fn start(&mut self, first: Ticket, slots: usize) {
        let stores = self.backlog.entries[&first].is_stored_next();
        let limit = if stores {
            self.config.batch_size.max(crate::STORE_BATCH)
        } else if self.policy.allows_several() {
            self.batcher.limit_from(first)
        } else {
            1
        };
        let tickets = self.backlog.take(first, limit, self.config.max_bytes / 8, slots, &self.batcher);
        let entries = || tickets.iter().map(|ticket| &self.backlog.entries[ticket]);
        let head = &self.backlog.entries[&first];
        let RetryState { failures, park, .. } = head.retry;
        let calls = !park && !stores;
        let is_marked = !stores && entries().any(|entry| entry.arrival.redelivered);
        let crashes = is_marked.then(|| head.crashes.unwrap_or(0));
        let batch = QueueBatch {
            id: BatchId(self.next_batch),
            attempt: failures.saturating_add(calls.into()),
            park: park.then_some(head.park_reason),
            store: stores.then(|| Millis(head.retry_at.0.saturating_sub(self.now.0))),
            crashes,
            verifies_crashes: calls && entries().any(|entry| entry.crashes.is_none()),
            isolated: calls && crashes >= Some(MAX_CRASHES - 1),
            coordination: self.policy.coordination(),
            tickets,
            next: None,
        };
        if head.is_retry() {
            self.retry_slots.started(batch.id);
        }
        self.passed_over.retain(|waiting| waiting.class != head.class());
        self.next_batch += 1;
        self.running_messages += batch.tickets.len();
        let group = self.backlog.entries[&batch.tickets[0]].arrival.group;
        self.running_groups.extend(group.map(|group| (batch.id, group)));
        self.batches.insert(batch.id, batch.clone());
        self.policy.started(self.now, batch.id);
        self.actions.push(QueueAction::Start(batch));
    }

    pub(super) fn suspected(&mut self, id: BatchId, crashes: &[u32]) {
        let Some((batch, _)) = self.stopped(id, Outcome::Cancelled, BatchReport::default()) else { return };
        for (&ticket, &crashes) in batch.tickets.iter().zip(crashes) {
            let Some(entry) = self.backlog.entries.get_mut(&ticket) else { continue };
            (entry.is_running, entry.crashes, entry.unstarted_since) = (false, Some(crashes), None);
            if let Some(crashes) = convicting_crashes(crashes)
                && self.config.retry.on_failure == OnFailure::Park
            {
                (entry.retry, entry.park_reason) = (RetryState::parking(crashes), ParkReason::Crashed);
            }
            let not_before = probation_end(crashes, self.config.retry.on_failure)
                .filter(|_| !entry.retry.park && !entry.is_rescued);
            self.backlog.schedule(ticket, not_before.unwrap_or(self.now));
        }
    }
}
