//! Applies a batch's outcome to its messages.

use super::scheduler::SourceState;
use super::{Arrival, QueueAction, QueueBatch, QueueScheduler, QueueStop, Ticket};
use crate::handler::retry::RetryState;
use crate::handler::sizer::BatchTimes;
use crate::handler::throttle::Throttle;
use crate::handler::verdict::{CommittedBatch, FinishedBatch, Verdict, culprit_key};
use crate::waiting::local_backoff;
use crate::{BatchId, BatchReport, Millis, Order, Outcome};

impl QueueScheduler {
    /// Frees a batch's slot.
    pub(super) fn stopped(
        &mut self,
        id: BatchId,
        outcome: Outcome,
        report: BatchReport,
    ) -> Option<(QueueBatch, BatchTimes)> {
        let batch = self.batches.remove(&id)?;
        self.running_messages -= batch.tickets.len();
        self.running_groups.remove(&id);
        if let Some(next) = batch.next {
            self.chains.finished(self.now, id, next, outcome);
        }
        let took = self.policy.stopped(self.now, id, report);
        self.retry_slots.finished(self.now, id, took.all, outcome, report);
        Some((batch, took))
    }

    pub(super) fn finished(&mut self, id: BatchId, outcome: Outcome, report: BatchReport) {
        let Some((batch, took)) = self.stopped(id, outcome, report) else { return };
        self.busy_until = Millis(0);
        for ticket in &batch.tickets {
            self.backlog.entries.entry(*ticket).and_modify(|entry| entry.is_running = false);
        }
        if matches!(outcome, Outcome::Environment | Outcome::Unknown)
            && !report.in_handler
            && !report.conflict
        {
            self.database_failed();
        }
        let first = batch.tickets[0];
        let messages = batch.tickets.len().saturating_sub(report.postponed);
        let (mut retry, Arrival { unit, group, is_replay, is_failing, has_tenant, .. }) =
            self.backlog.entries.get(&first).map_or_default(|entry| (entry.retry, entry.arrival));
        let keys =
            batch.tickets[..messages].iter().map(|ticket| self.backlog.entries.get(ticket)?.arrival.key);
        let key = culprit_key(keys, report);
        let blocks_others = self.config.order == Order::Partition && unit.is_some();
        match outcome {
            Outcome::TransactionEnded => return self.stop(first, QueueStop::TransactionEnded),
            Outcome::Misconfigured => return self.stop(first, QueueStop::Misconfigured),
            // Earlier messages may be lost, and only opening the source again brings them back.
            Outcome::WentBack => {
                self.drain();
                return self.several_failed(&batch, outcome, report);
            }
            // Such a source skips the messages that may not run yet, which says nothing about the handler.
            Outcome::Skipped if self.config.is_leased => {
                self.batcher.remove(&batch.tickets);
                return self.acknowledge(&batch, report);
            }
            Outcome::Done | Outcome::Skipped => self.acknowledge(&batch, report),
            _ if messages == 1 && !self.backlog.entries.contains_key(&first) => return,
            _ => {}
        }
        let finished = FinishedBatch {
            id,
            first,
            messages,
            attempt: batch.attempt,
            outcome,
            report,
            key,
            blocks_others,
        };
        if has_tenant && outcome == Outcome::Done && report.applied > 0 {
            self.policy.tenant_succeeded();
        }
        let was_open = self.policy.is_circuit_open();
        let verdict =
            self.policy.finished(self.now, self.config.failure_options(is_replay), finished, &mut retry);
        if self.config.is_leased && was_open != self.policy.is_circuit_open() {
            self.window = self.config.max_running;
            self.actions.push(QueueAction::Circuit { is_open: !was_open });
        }
        self.actions.extend(self.policy.take_slowdown_news().map(QueueAction::Slowed));
        match verdict {
            Verdict::Done { ends_outage } => {
                self.adapt(&batch, CommittedBatch { messages, attempt: batch.attempt, took, report });
                self.actions.extend(ends_outage.then_some(QueueAction::RetryParked));
            }
            // After a database failure, the probe delays the batch.
            _ if messages > 1 => self.several_failed(&batch, outcome, report),
            verdict => {
                if let Some(group) = group.filter(|_| is_failing) {
                    self.backoffs.insert(group, self.now + local_backoff(took.all));
                }
                self.message_failed(&batch, retry, outcome, report);
                self.follow(&batch, verdict, took.all);
                if self.source == SourceState::Open {
                    self.adjust_prefetch();
                }
            }
        }
    }

    /// Queues a committed batch's messages for acknowledgement, except those that it postponed.
    fn acknowledge(&mut self, batch: &QueueBatch, report: BatchReport) {
        let (done, postponed) = batch.tickets.split_at(batch.tickets.len().saturating_sub(report.postponed));
        for &ticket in done {
            self.committed.extend(self.backlog.remove(ticket).map(|entry| (ticket, entry.arrival.bytes)));
        }
        for &ticket in postponed {
            self.backlog.schedule(ticket, self.now);
        }
        self.streaks.database = 0;
        if report.applied > 0 {
            self.rescue_throttle = Throttle::default();
        }
        if report.applied + report.parked > 0 {
            self.last_write = self.now;
        }
    }

    /// Adapts the batch size, the window and the batch mode to a committed batch.
    fn adapt(&mut self, batch: &QueueBatch, committed: CommittedBatch) {
        let done = &batch.tickets[..committed.messages];
        if batch.store.is_some() {
            return self.batcher.remove(done);
        }
        self.batcher.committed(done, committed);
        let rounds =
            usize::try_from(self.config.prefetch.0 / committed.working_time().0.max(1)).unwrap_or(0) + 1;
        let wanted = self.config.max_running * rounds * self.batcher.limit();
        self.window = wanted.min(self.window * 2).min(self.config.max_messages);
        self.policy.measure(self.now, committed, !self.backlog.ready.is_empty());
    }

    fn several_failed(&mut self, batch: &QueueBatch, outcome: Outcome, report: BatchReport) {
        // Closing forgets the culprit, so the same batch would form again and outlast every hold.
        if self.source != SourceState::Open && matches!(outcome, Outcome::Failed | Outcome::Rejected) {
            self.run_alone = self.config.max_messages;
        }
        self.batcher.failed(&batch.tickets, outcome, report);
        // Concurrent batches raise the size again, so a lower size alone might never isolate the cause.
        if report.culprit.is_none() && !report.conflict {
            self.batcher.bisect(&batch.tickets);
        }
        for (index, &ticket) in batch.tickets.iter().enumerate() {
            if let Some(entry) = self.backlog.entries.get_mut(&ticket) {
                // Another worker would not know the culprit, so it stays until it has run alone.
                if report.culprit.is_none_or(|culprit| index <= culprit) {
                    entry.unstarted_since = entry.unstarted_since.map(|_| self.now);
                }
                self.backlog.schedule(ticket, self.now);
            } else {
                self.batcher.remove(&[ticket]);
            }
        }
    }

    fn message_failed(
        &mut self,
        batch: &QueueBatch,
        retry: RetryState,
        outcome: Outcome,
        report: BatchReport,
    ) {
        let Some(entry) = self.backlog.entries.get_mut(&batch.tickets[0]) else { return };
        self.batcher.failed(&batch.tickets, outcome, report);
        entry.retry = retry;
        entry.runs_alone = true;
        entry.unstarted_since = None;
        if batch.crashes.is_some() {
            entry.crashes = entry.crashes.map(|_| batch.crashes_after(outcome, report));
        }
        if report.is_behind_failed || !(report.is_postponed || report.is_behind_stored) {
            entry.retrying_since.get_or_insert(self.now);
        } else if report.is_postponed || retry.failures == 0 {
            entry.retrying_since = None;
        }
        if retry.is_retry() {
            self.backlog.set_waiting(batch.tickets[0], self.now);
        }
    }

    /// Carries out the verdict on a message whose batch failed after `took`.
    fn follow(&mut self, batch: &QueueBatch, verdict: Verdict, took: Millis) {
        let ticket = batch.tickets[0];
        let Some(entry) = self.backlog.entries.get_mut(&ticket) else { return };
        match verdict {
            Verdict::Stop => self.stop(ticket, QueueStop::GivenUp),
            Verdict::Defer(delay) => {
                self.actions.push(QueueAction::Defer { ticket, failures: entry.retry.failures, delay });
                self.backlog.remove(ticket);
                self.batcher.remove(&[ticket]);
            }
            Verdict::Hold if entry.is_rescued => {
                self.policy.withdraw(|in_flight| *in_flight == ticket);
                self.backlog.schedule(ticket, self.now);
            }
            Verdict::Hold | Verdict::Done { .. } => {}
            Verdict::Park | Verdict::Split => self.backlog.schedule(ticket, self.now),
            Verdict::RetryAt(at) if batch.park.is_some() || batch.store.is_some() => {
                self.backlog.schedule(ticket, at);
            }
            Verdict::RetryAt(at) => {
                entry.retry_at = at;
                let received = entry.received;
                let ready_at = if entry.is_rescued { self.now } else { at };
                self.backlog.schedule(ticket, ready_at);
                // Another attempt as long as this one would end too late, and attempts start again with each delivery.
                if self.rescue_time(received).is_some_and(|rescue_at| rescue_at <= at + took) {
                    self.rescue(ticket);
                }
            }
        }
    }

    fn stop(&mut self, ticket: Ticket, reason: QueueStop) {
        self.actions.push(QueueAction::Stop(ticket, reason));
        self.shut_down();
    }
}
