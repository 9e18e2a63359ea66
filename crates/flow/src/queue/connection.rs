//! Decides when to receive, extend, acknowledge, close and reconnect.

use super::scheduler::{Request, SourceState};
use super::{Arrival, HoldLimits, QueueAction, QueueScheduler, Settlement, Ticket};
use crate::{Millis, outage_delay};

/// The longest wait between two probes of the database. It is short because all messages wait for the probe.
const MAX_PROBE_DELAY: Millis = Millis(2_000);
/// The pause after an empty receive, in case the source does not wait for messages.
const IDLE_DELAY: Millis = Millis(10);
/// After this many failed acknowledgements in a row, the scheduler reconnects so that the broker redelivers.
const MAX_ACK_FAILURES: u32 = 5;

impl QueueScheduler {
    pub(super) fn opened(&mut self, limits: Option<HoldLimits>) {
        if let Some(limits) = limits {
            (self.source, self.limits) = (SourceState::Open, limits);
        } else {
            self.closed();
        }
    }

    pub(super) fn closed(&mut self) {
        self.streaks.source = self.streaks.source.saturating_add(1);
        let at = self.now + outage_delay(self.streaks.source, self.config.seed);
        self.source = SourceState::Closed(at);
        self.probe.get_or_insert(Request::NotBefore(at));
    }

    pub(super) fn received(&mut self, arrivals: Vec<(Ticket, Arrival)>) {
        self.receive = Request::NotBefore(if arrivals.is_empty() { self.now + IDLE_DELAY } else { self.now });
        self.streaks.source = 0;
        for (ticket, arrival) in arrivals {
            if let Some(entry) = self.backlog.entries.get_mut(&ticket) {
                entry.deliveries = arrival.deliveries;
            } else if !self.committed.contains_key(&ticket) {
                self.backlog.push(self.now, ticket, arrival);
                if arrival.redelivered && self.run_alone > 0 {
                    self.run_alone -= 1;
                    self.backlog.entries.entry(ticket).and_modify(|entry| entry.runs_alone = true);
                }
            }
            if self.is_endangered(arrival) {
                self.rescue(ticket);
            }
        }
        self.prune_line();
        self.adjust_prefetch();
    }

    pub(super) fn receive_failed(&mut self) {
        self.receive = Request::NotBefore(self.now);
        self.drain();
    }

    pub(super) fn acked(&mut self, results: &[(Ticket, Settlement)]) {
        let mut has_failed = false;
        for (ticket, result) in results {
            // A drain does not retry, because a lost acknowledgement only causes a duplicate.
            if *result == Settlement::Failed && self.source == SourceState::Open {
                has_failed = true;
            } else {
                self.committed.remove(ticket);
            }
        }
        self.streaks.acks = if has_failed { self.streaks.acks + 1 } else { 0 };
        let delay = if has_failed { outage_delay(self.streaks.acks, self.config.seed) } else { Millis(0) };
        self.ack = Request::NotBefore(self.now + delay);
        if self.streaks.acks >= MAX_ACK_FAILURES {
            self.drain();
        }
    }

    pub(super) fn extended(&mut self, results: &[(Ticket, Settlement)]) {
        self.extend = Request::NotBefore(
            self.extend_sent + Millis((self.limits.hold.unwrap_or_default().0 / 6).max(1)),
        );
        for &(ticket, result) in results {
            let Some(entry) = self.backlog.entries.get_mut(&ticket) else { continue };
            match result {
                // An ordered message stays, or its successors would overtake it. The inbox deduplicates it.
                Settlement::Expired if entry.arrival.unit.is_none() && !entry.is_running => {
                    self.backlog.remove(ticket);
                    self.batcher.remove(&[ticket]);
                    self.policy.withdraw(|in_flight| *in_flight == ticket);
                    self.actions.push(QueueAction::Forget(ticket));
                }
                Settlement::Done | Settlement::Expired => entry.extended = self.extend_sent,
                Settlement::Failed => {}
            }
        }
    }

    pub(super) fn probed(&mut self, works: bool) {
        self.probe = None;
        if works {
            (self.last_write, self.outage_since) = (self.now, None);
            return;
        }
        self.database_failed();
        let since = *self.outage_since.get_or_insert(self.now);
        if self.should_hand_over(since) {
            self.drain();
        } else if self.should_pause() {
            self.actions.push(QueueAction::Pause);
        }
    }

    pub(super) fn database_failed(&mut self) {
        if self.probe.is_none() {
            self.streaks.database = self.streaks.database.saturating_add(1);
            let delay = outage_delay(self.streaks.database, self.config.seed).min(MAX_PROBE_DELAY);
            self.probe = Some(Request::NotBefore(self.now + delay));
        }
    }

    pub(super) fn shut_down(&mut self) {
        if !std::mem::replace(&mut self.is_stopping, true) {
            self.cancel_at = Some(self.now + self.config.drain);
            self.drain();
        }
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.policy.set_paused(is_paused);
        // The database has no connection to reopen, so a resume need not wait for the running batches.
        let is_draining = matches!(self.source, SourceState::Draining(_));
        if is_draining && !is_paused && !self.is_stopping && self.config.is_leased {
            (self.source, self.busy_until) = (SourceState::Open, Millis(0));
        }
    }

    pub(super) fn drain(&mut self) {
        if self.source == SourceState::Open {
            let margin = self.limits.max_hold.map_or(self.config.drain, |Millis(max)| Millis(max / 10));
            self.source = SourceState::Draining(self.now + self.config.drain.min(margin));
            self.actions.extend((self.receive == Request::Pending).then_some(QueueAction::CancelReceive));
        }
    }

    /// Returns when a message received at this time must be returned, with a margin for draining.
    fn expiry(&self, received: Millis) -> Option<Millis> {
        self.limits.max_hold.map(|Millis(max)| received + Millis(max / 5 * 4))
    }

    pub(super) fn hold_deadline(&self) -> Option<Millis> {
        self.expiry(self.backlog.entries.first_key_value()?.1.received)
    }

    pub(super) fn maintain_connection(&mut self) {
        let now = self.now;
        if self.source == SourceState::Open && self.hold_deadline().is_some_and(|at| at <= now) {
            self.drain();
            self.dispatch();
        }
        if self.cancel_at.take_if(|at| *at <= now).is_some() {
            self.actions.push(QueueAction::CancelBatches);
        }
        if self.may_miss_outage() {
            self.probe.get_or_insert(Request::NotBefore(now));
        }
        if !self.is_stopping && self.probe.as_mut().is_some_and(|probe| probe.start(now)) {
            self.actions.push(QueueAction::Probe);
        }
        if !self.committed.is_empty() && self.ack.start(now) {
            self.actions.push(QueueAction::Ack(self.committed.keys().copied().collect()));
        }
        match self.source {
            SourceState::Open => {
                self.request_extension();
                self.request_messages();
            }
            // A shutdown cancels its batches and waits for them, so that it acknowledges whatever they committed.
            // A pause waits too, unless the broker would take the messages back.
            SourceState::Draining(deadline)
                if !self.batches.is_empty()
                    && (self.is_stopping
                        || now < deadline
                        || (self.policy.is_paused() && self.limits.max_hold.is_none())) =>
            {
                self.request_extension();
            }
            SourceState::Draining(_)
                if self.committed.is_empty() && ![self.receive, self.extend].contains(&Request::Pending) =>
            {
                self.source = SourceState::Closing;
                let tickets: Vec<_> = std::mem::take(&mut self.backlog).entries.into_keys().collect();
                self.policy.withdraw(|_| true);
                self.batcher.remove(&tickets);
                self.actions.push(QueueAction::Close(tickets));
            }
            SourceState::Closed(at)
                if at <= now
                    && !self.is_stopping
                    && !self.policy.is_paused()
                    && self.probe.is_none()
                    && self.batches.is_empty() =>
            {
                self.source = SourceState::Opening;
                self.actions.push(QueueAction::Open);
            }
            _ => {}
        }
    }

    /// Returns whether to probe although nothing has failed. Otherwise each idle worker in turn would take the messages
    /// that another returns during an outage, until the broker drops them.
    fn may_miss_outage(&self) -> bool {
        let max_hold = self.limits.deliveries.and(self.limits.max_hold);
        max_hold.is_some_and(|Millis(max)| self.last_write + Millis(max / 2) < self.now)
    }

    fn request_extension(&mut self) {
        let Some(hold) = self.limits.hold.filter(|_| self.extend.start(self.now)) else { return };
        let due =
            self.backlog.entries.iter().filter(|(_, entry)| entry.extended + Millis(hold.0 / 4) <= self.now);
        let due: Vec<_> = due.map(|(ticket, _)| *ticket).collect();
        self.extend_sent = self.now;
        if due.is_empty() {
            self.extended(&[]);
        } else {
            self.actions.push(QueueAction::Extend(due, hold));
        }
    }

    /// Fills the window. Messages that wait for a retry or a predecessor count only towards the memory limits, so a
    /// blocked unit does not starve the others.
    fn request_messages(&mut self) {
        if self.probe.is_some()
            || self.now < self.busy_until
            || (self.config.is_leased && self.policy.gap_end(self.now).is_some())
            || self.receive == Request::Pending
            || self.in_flight_bytes() >= self.config.max_bytes
        {
            return;
        }
        let is_starved = self.backlog.ready.is_empty() && self.batches.len() < self.config.max_running;
        // Failing retries take no room from untried messages, or a single slot would never be offered one.
        let taken = if self.retry_slots.is_limited() {
            self.running_messages.saturating_sub(self.retry_slots.running())
        } else {
            self.running_messages + self.backlog.retries.len()
        };
        let wanted = self.window.saturating_sub(taken + self.backlog.ready.len());
        // The hold and the delivery count of a prefetched message run whether or not it is received.
        let is_pushed = self.limits.prefetch.is_some();
        let wanted = if is_pushed { usize::MAX } else { wanted.max(usize::from(is_starved)) };
        let room = wanted.min(self.config.max_messages.saturating_sub(self.in_flight_messages()));
        let is_low = room >= self.window / 4 && self.backlog.ready.len() <= self.config.refill_at;
        if room > 0 && (is_pushed || is_starved || is_low) && self.receive.start(self.now) {
            self.actions.push(QueueAction::Receive(room));
        }
    }
}
