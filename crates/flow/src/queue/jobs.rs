//! Decides which messages run, and what follows from a job's result.

use super::protocol::convicting_crashes;
use super::scheduler::SourceState;
use super::{ParkReason, QueueAction, QueueJob, QueueScheduler, QueueStop, Ticket};
use crate::handler::contention::{Sample, TURN_TIMEOUT};
use crate::handler::retry::{RetryCause, RetryDecision, RetryState, delay};
use crate::handler::sizer::JobTimes;
use crate::{BatchMode, Coordination, JobId, JobReport, MAX_CRASHES, Millis, OnFailure, Outcome};

/// How many messages an open circuit breaker pauses before it also rations untried ones.
const MAX_PAUSED: usize = 16;
/// How long the process must have lived before a message's last try. A restart loop then cannot convict it.
const PROBATION: Millis = Millis(3_000);

impl QueueScheduler {
    pub(super) fn dispatch(&mut self) {
        if self.turn_deadline().is_some_and(|at| at <= self.now) {
            self.contention.turn_overran(self.config.unix_time + self.now);
        }
        self.contention.tick(self.config.unix_time + self.now);
        self.set_mode(self.contention.mode());
        while let Some(ticket) = self.paused.pop_front_if(|_| self.breaker.admit(self.now)) {
            self.has_trial = true;
            self.backlog.schedule(ticket, self.now);
        }
        self.backlog.wake(self.now);
        self.check_rescue();
        let slots = if self.mode == BatchMode::Turns { 1 } else { self.config.max_running };
        // The running jobs may be waiting for a rescue, so that has a slot of its own.
        while self.jobs.len() < slots + usize::from(self.backlog.rescued > 0)
            && self.probe.is_none()
            && let Some(first) = self.next_ready()
            && (self.jobs.len() < slots || self.backlog.entries[&first].is_stored_next())
        {
            self.start(first, slots);
        }
    }

    fn next_ready(&self) -> Option<Ticket> {
        let admits_untried = self.paused.len() < MAX_PAUSED || self.has_trial;
        // No handler may crash the process before the rescued messages are safe.
        let is_rescuing = self.backlog.rescued > 0
            && (self.jobs.values().any(|(job, _)| job.store.is_some())
                || self.backlog.ready.iter().any(|ticket| self.backlog.entries[ticket].is_rescued));
        self.backlog.ready.iter().copied().find(|ticket| {
            let entry = &self.backlog.entries[ticket];
            let saves = entry.retry.park || entry.is_rescued;
            match self.source {
                SourceState::Open => {
                    saves
                        || (!is_rescuing && (admits_untried || entry.retry.failures > entry.arrival.failures))
                }
                // Finish parking, or the next worker would call the handler again.
                SourceState::Draining(deadline) => saves && self.now < deadline,
                SourceState::Closing | SourceState::Closed(_) | SourceState::Opening => false,
            }
        })
    }

    /// Returns how many messages a job may have now.
    #[must_use]
    pub fn batch_limit(&self) -> usize {
        let batches = matches!(self.mode, BatchMode::Parallel | BatchMode::Turns) && !self.breaker.is_open();
        if batches { self.sizer.limit() } else { 1 }
    }

    fn start(&mut self, first: Ticket, slots: usize) {
        let stores = self.backlog.entries[&first].is_stored_next();
        let limit = if stores { self.config.batch } else { self.batch_limit() };
        let tickets = self.backlog.take(first, limit, self.config.max_bytes / 8, slots);
        let entries = || tickets.iter().map(|ticket| &self.backlog.entries[ticket]);
        let head = &self.backlog.entries[&first];
        let RetryState { failures, park, .. } = head.retry;
        self.has_trial &= stores || failures > head.arrival.failures;
        let calls = !park && !stores;
        let is_marked = !stores && entries().any(|entry| entry.arrival.redelivered);
        let crashes = is_marked.then(|| head.crashes.unwrap_or(0));
        let job = QueueJob {
            id: JobId(self.next_job),
            attempt: failures.saturating_add(calls.into()),
            park: park.then_some(head.park_reason),
            store: stores.then(|| Millis(head.retry_at.0.saturating_sub(self.now.0))),
            crashes,
            verifies_crashes: calls && entries().any(|entry| entry.crashes.is_none()),
            isolated: calls && crashes >= Some(MAX_CRASHES - 1),
            coordination: match self.mode {
                BatchMode::Isolated => Coordination::Independent,
                _ => self.contention.coordination(),
            },
            tickets,
        };
        self.next_job += 1;
        self.jobs.insert(job.id, (job.clone(), self.now));
        self.actions.push(QueueAction::Start(job));
    }

    pub(super) fn turn_deadline(&self) -> Option<Millis> {
        let is_blocking = self.mode == BatchMode::Turns && !self.backlog.ready.is_empty();
        self.jobs.values().next().filter(|_| is_blocking).map(|(_, started)| *started + TURN_TIMEOUT)
    }

    fn set_mode(&mut self, mode: BatchMode) {
        if self.mode != mode && self.mode != BatchMode::Isolated {
            self.mode = mode;
            self.actions.push(QueueAction::BatchMode(mode));
        }
    }

    pub(super) fn suspected(&mut self, id: JobId, crashes: &[u32]) {
        let Some((job, _)) = self.jobs.remove(&id) else { return };
        for (&ticket, &crashes) in job.tickets.iter().zip(crashes) {
            let Some(entry) = self.backlog.entries.get_mut(&ticket) else { continue };
            (entry.is_running, entry.crashes) = (false, Some(crashes));
            if let Some(crashes) = convicting_crashes(crashes)
                && self.config.retry.on_failure == OnFailure::Park
            {
                (entry.retry, entry.park_reason) = (RetryState::parking(crashes), ParkReason::Crashed);
            }
            let may_convict = !entry.retry.park && !entry.is_rescued && crashes >= MAX_CRASHES - 1;
            self.backlog.schedule(ticket, if may_convict { self.now.max(PROBATION) } else { self.now });
        }
    }

    pub(super) fn finished(&mut self, id: JobId, outcome: Outcome, report: JobReport) {
        let Some((job, started)) = self.jobs.remove(&id) else { return };
        let took = JobTimes { all: Millis(self.now.0 - started.0), handlers: report.handlers };
        for ticket in &job.tickets {
            self.backlog.entries.entry(*ticket).and_modify(|entry| entry.is_running = false);
        }
        if report.left_state {
            self.set_mode(BatchMode::Isolated);
        }
        if report.conflict {
            self.observe(Sample { committed: 0, took, has_backlog: true, saw_fallback: false });
        } else if matches!(outcome, Outcome::Environment | Outcome::Unknown) && !report.in_handler {
            self.database_failed();
        }
        match (outcome, &*job.tickets) {
            (Outcome::Done | Outcome::Skipped, _) => self.succeeded(&job, outcome, took, report),
            (Outcome::TransactionEnded, [first, ..]) => self.stop(*first, QueueStop::TransactionEnded),
            (Outcome::Misconfigured, [first, ..]) => self.stop(*first, QueueStop::Misconfigured),
            (_, [ticket]) => self.message_failed(*ticket, &job, took.all, outcome, report),
            _ => self.batch_failed(&job, outcome, report),
        }
    }

    fn succeeded(&mut self, job: &QueueJob, outcome: Outcome, took: JobTimes, report: JobReport) {
        let (done, postponed) = job.tickets.split_at(job.tickets.len().saturating_sub(report.postponed));
        for &ticket in done {
            self.committed.extend(self.backlog.remove(ticket).map(|entry| (ticket, entry.arrival.bytes)));
        }
        for &ticket in postponed {
            self.backlog.schedule(ticket, self.now);
        }
        self.streaks.database = 0;
        // The source skips the messages that may not run yet, which says nothing about the handler.
        if outcome == Outcome::Skipped && self.config.defer_after.is_some() {
            return;
        }
        if report.applied + report.parked > 0 {
            self.last_write = self.now;
        }
        if job.store.is_none() {
            self.adapt(done.len(), took, report);
        }
        if report.blocked > 0 {
            self.breaker.blocked(self.now);
        }
        if report.applied > 0 {
            self.has_trial = true;
            if self.breaker.succeeded(report.applied, job.attempt > 1) {
                self.actions.push(QueueAction::RetryParked);
            }
        }
        // Messages parked because of an outage must not stop the worker.
        let is_outage = job.attempt > 1 && self.breaker.is_open();
        let (tried, limit) =
            (done.len().saturating_sub(report.blocked), self.config.park_limit.filter(|_| !is_outage));
        let parked = report.towards_park_limit(self.config.pauses_at_limit);
        let trips = limit.is_some_and(|limit| self.park_limiter.trips(tried, parked, limit));
        if trips && self.config.pauses_at_limit {
            self.is_paused = true;
            self.actions.push(QueueAction::ParkLimitReached);
        } else if trips {
            self.stop(job.tickets[0], QueueStop::TooManyParked);
        }
    }

    /// Adapts the batch size, the window and the batch mode to a committed job.
    fn adapt(&mut self, messages: usize, took: JobTimes, report: JobReport) {
        if report.turn_wait.is_some() {
            self.sizer.end_caution();
        }
        let all = Millis(took.all.0.saturating_sub(report.turn_wait.unwrap_or_default().0));
        self.sizer.done(messages, JobTimes { all, ..took });
        self.sizer.used_subtransactions(messages, report.subtransactions);
        let rounds = usize::try_from(self.config.prefetch.0 / all.0.max(1)).unwrap_or(0) + 1;
        let wanted = self.config.max_running * rounds * self.sizer.limit();
        self.window = wanted.min(self.window * 2).min(self.config.max_messages);
        let has_backlog = !self.backlog.ready.is_empty();
        self.observe(Sample {
            committed: messages as u64,
            took,
            has_backlog,
            saw_fallback: report.saw_fallback,
        });
    }

    fn observe(&mut self, sample: Sample) {
        self.contention.observe(self.config.unix_time + self.now, sample);
    }

    /// Reruns the culprit alone, or the batch in halves. No attempt is counted, because a message may fail only as part
    /// of a batch.
    fn batch_failed(&mut self, job: &QueueJob, outcome: Outcome, report: JobReport) {
        // Closing forgets the culprit, so the same batch would form again and outlast every hold.
        if self.source != SourceState::Open && matches!(outcome, Outcome::Failed | Outcome::Rejected) {
            self.run_alone = self.config.max_messages;
        }
        let is_first_failure =
            self.backlog.entries.get(&job.tickets[0]).is_some_and(|entry| entry.max_batch == usize::MAX);
        match outcome {
            Outcome::Failed | Outcome::Rejected if is_first_failure => self.sizer.handler_failed(),
            Outcome::Environment => self.sizer.aborted(job.tickets.len()),
            _ => {}
        }
        for (index, &ticket) in job.tickets.iter().enumerate() {
            self.backlog.entries.entry(ticket).and_modify(|entry| {
                match report.culprit.filter(|_| !report.conflict) {
                    Some(culprit) if culprit == index => entry.max_batch = 1,
                    Some(_) => {}
                    None => entry.max_batch = job.tickets.len() / 2,
                }
            });
            self.backlog.schedule(ticket, self.now);
        }
    }

    fn message_failed(
        &mut self,
        ticket: Ticket,
        job: &QueueJob,
        took: Millis,
        outcome: Outcome,
        report: JobReport,
    ) {
        let rescue_at = self.backlog.entries.get(&ticket).and_then(|entry| self.rescue_time(entry.received));
        let Some(entry) = self.backlog.entries.get_mut(&ticket) else { return };
        let (policy, is_attempt) = (self.config.retry, outcome == Outcome::Failed && job.park.is_none());
        let is_paused = is_attempt
            && self.config.circuit_breaker
            && !report.is_data_error
            && self.breaker.failed(self.now, ticket, job.attempt, policy.attempts);
        let next = if is_paused {
            entry.retry.hold(report)
        } else {
            entry.retry.failed(policy, outcome, report, self.config.seed, job.id)
        };
        entry.max_batch = 1;
        if job.crashes.is_some() {
            entry.crashes = entry.crashes.map(|_| job.crashes_after(outcome, report));
        }
        // Stored predecessors report their own failures.
        if !report.is_behind_stored {
            entry.retrying_since.get_or_insert(self.now);
        }
        let may_defer = matches!(outcome, Outcome::Failed | Outcome::Rejected) && !entry.retry.park;
        let deferral = self.config.defer_after.filter(|_| may_defer).and_then(|longest| match next {
            RetryDecision::After(delay) => (delay >= longest).then_some(delay),
            RetryDecision::Probe => {
                Some(delay(RetryCause::OpenCircuit, entry.retry.failures, self.config.seed, job.id))
            }
            RetryDecision::Stop => None,
        });
        if let Some(delay) = deferral {
            self.actions.push(QueueAction::Defer { ticket, failures: entry.retry.failures, delay });
            self.backlog.remove(ticket);
            return self.breaker.blocked(self.now);
        }
        match next {
            RetryDecision::Stop => self.stop(ticket, QueueStop::GivenUp),
            RetryDecision::After(delay) if job.park.is_some() || job.store.is_some() => {
                self.backlog.schedule(ticket, self.now + delay);
            }
            RetryDecision::Probe if entry.is_rescued => self.backlog.schedule(ticket, self.now),
            RetryDecision::Probe => self.paused.push_back(ticket),
            RetryDecision::After(delay) => {
                entry.retry_at = self.now + delay;
                let (retry_at, is_rescued) = (entry.retry_at, entry.is_rescued);
                self.backlog.schedule(ticket, if is_rescued { self.now } else { retry_at });
                // Another attempt as long as this one would end too late, and attempts start again with each delivery.
                if rescue_at.is_some_and(|at| at <= retry_at + took) {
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
