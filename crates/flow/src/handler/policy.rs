//! Decides whether a handler may start a batch, and what follows from a batch's result.

use std::collections::{BTreeMap, VecDeque};

use super::circuit::OPEN_AT;
use super::contention::{ContentionPolicy, SERIAL_TIMEOUT, Sample};
use super::linger::Linger;
use super::retry::{RetryCause, RetryDecision, RetryState, delay};
use super::sizer::BatchTimes;
use super::slowdown::Slowdown;
use super::throttle::Throttle;
use super::verdict::{CommittedBatch, FailureOptions, FinishedBatch, Verdict};
use crate::{BatchId, BatchMode, BatchReport, CircuitBreaker, Coordination, Millis, Order, Outcome};

/// If more messages than this fail with no success between them, their key may be a constant, and the breaker ignores it.
const KEYED_FAILURES: usize = 500;

/// The state of one handler on one topic or queue. `M` identifies a message.
#[derive(Debug)]
pub(crate) struct HandlerPolicy<M> {
    seed: u64,
    /// The Unix time at zero on the scheduler's clock.
    unix_time: Millis,
    /// When each running batch started.
    running: BTreeMap<BatchId, Millis>,
    is_paused: bool,
    breaker: CircuitBreaker<M>,
    /// How many have failed since the last success, in a way that an outage could explain.
    failed_messages: usize,
    /// The failed messages that wait for the breaker, and whether each may be parked early.
    on_hold: VecDeque<(M, bool)>,
    /// The rate limits of untried messages and of retries while the breaker is open. Neither uses up the other's.
    throttles: [Throttle; 2],
    /// When a batch that a throttle refused may start.
    throttled_until: Option<Millis>,
    /// Whether the last batch committed without a handler call, as for duplicates and blocked messages.
    is_skipping: bool,
    slowdown: Slowdown,
    /// What the handler's other sources have yet to learn: whether it is slowed.
    slowdown_news: Option<bool>,
    contention: ContentionPolicy,
    /// When the running batch is overdue in serial mode, if another waits for it.
    serial_deadline: Option<Millis>,
    /// Whether the handler has ever left state in a transaction.
    leaves_state: bool,
    reported_mode: BatchMode,
    linger: Linger,
}

impl<M: Copy + PartialEq> HandlerPolicy<M> {
    pub(crate) fn new(seed: u64, unix_time: Millis) -> Self {
        Self {
            seed,
            unix_time,
            running: BTreeMap::new(),
            is_paused: false,
            breaker: CircuitBreaker::default(),
            failed_messages: 0,
            on_hold: VecDeque::new(),
            throttles: Default::default(),
            throttled_until: None,
            is_skipping: false,
            slowdown: Slowdown::default(),
            slowdown_news: None,
            contention: ContentionPolicy::default(),
            serial_deadline: None,
            leaves_state: false,
            reported_mode: BatchMode::default(),
            linger: Linger::default(),
        }
    }

    /// Returns whether a batch may start. If not, ask again when a batch has ended, or at [`Self::next_wakeup`].
    pub(crate) fn admit(&mut self, now: Millis, retry: RetryState) -> bool {
        if self.is_paused {
            return false;
        }
        if let Some(until) = self.throttle(retry).until(now).max(self.gap_end(now)).filter(|_| !retry.park) {
            self.throttled_until = Some(self.throttled_until.map_or(until, |other| other.min(until)));
            return false;
        }
        let is_trying = |next_try| self.running.values().any(|started| *started >= next_try);
        if self.slowdown.next_try().is_some_and(is_trying) && !retry.park {
            return false;
        }
        self.limit_serial_batch();
        self.serial_batch().is_none()
    }

    /// Returns when a slowed handler may make its next try, unless it may now.
    pub(crate) fn gap_end(&self, now: Millis) -> Option<Millis> {
        self.slowdown.next_try().filter(|at| now < *at)
    }

    /// Returns whether messages wait for the handler's pause or backoff, and so are not stalled.
    pub(crate) fn is_holding_back(&self) -> bool {
        self.is_paused || self.throttled_until.is_some()
    }

    /// Returns the running batch, if the handler is in serial mode.
    pub(crate) fn serial_batch(&self) -> Option<BatchId> {
        self.running.keys().next().copied().filter(|_| self.mode() == BatchMode::Turns)
    }

    /// Records that another batch waits for the serial one, which must then end within [`SERIAL_TIMEOUT`].
    pub(crate) fn limit_serial_batch(&mut self) {
        let started = self.serial_batch().and_then(|batch| self.running.get(&batch));
        self.serial_deadline = started.map(|started| *started + SERIAL_TIMEOUT);
    }

    fn throttle(&mut self, retry: RetryState) -> &mut Throttle {
        &mut self.throttles[usize::from(retry.is_retry())]
    }

    pub(crate) fn started(&mut self, now: Millis, batch: BatchId) {
        self.running.insert(batch, now);
    }

    /// Records that a batch no longer runs, even if its result is obsolete. Returns how long it took.
    pub(crate) fn stopped(&mut self, now: Millis, batch: BatchId, report: BatchReport) -> BatchTimes {
        let started = self.running.remove(&batch).unwrap_or(now);
        let took = BatchTimes { all: Millis(now.0 - started.0), handlers: report.handlers };
        self.serial_deadline = None;
        self.leaves_state |= report.left_state;
        if report.conflict {
            let sample = Sample { committed: 0, took, has_backlog: true, saw_fallback: false };
            self.contention.observe(self.unix_time + now, sample);
        }
        took
    }

    /// Decides what happens to a batch's messages. `retry` belongs to the first.
    pub(crate) fn finished(
        &mut self,
        now: Millis,
        options: FailureOptions,
        batch: FinishedBatch<M>,
        retry: &mut RetryState,
    ) -> Verdict {
        let FinishedBatch { outcome, report, .. } = batch;
        let is_failure = matches!(outcome, Outcome::Failed | Outcome::Rejected);
        let is_committed = matches!(outcome, Outcome::Done | Outcome::Skipped);
        self.is_skipping = is_committed && report.applied == 0 && !retry.park;
        if is_committed {
            return self.committed(now, options, batch);
        }
        if report.needs_lookup && options.park_limit.is_some_and(|limit| self.slowdown.unanswered(now, limit))
        {
            self.slowdown_news = Some(true);
        }
        if batch.messages > 1
            && (is_failure || report.conflict || report.is_behind_stored || report.is_postponed)
        {
            return Verdict::Split;
        }
        let may_be_outage =
            options.circuit_breaker && outcome == Outcome::Failed && !retry.park && !report.is_data_error;
        // A breaker that covers only this call has seen none of the message's earlier failures.
        let attempt = if may_be_outage { batch.attempt } else { 1 };
        self.failed_messages += usize::from(attempt == 1 && (may_be_outage || report.needs_breaker));
        let key = batch
            .key
            .map(|(key, _)| key)
            .filter(|_| options.is_leased || self.failed_messages <= KEYED_FAILURES);
        let is_open = (may_be_outage || report.needs_breaker)
            && self.breaker.failed(now, batch.first, key, attempt, options.retry.attempts);
        // Leases are spaced out instead, so that no message waits in a worker. Without an order, a few keys that never open
        // the breaker can have any number of failing messages.
        let is_unordered = options.order != Order::Key && !batch.blocks_others;
        let is_run =
            is_unordered && (may_be_outage || report.needs_breaker) && self.failed_messages > 2 * OPEN_AT;
        if (is_open || is_run) && !options.is_leased {
            self.throttle(*retry).charge(now, 1);
        }
        if is_open && !may_be_outage {
            // It slows the other messages, and leaves this one to the handler's options.
            self.breaker.blocked(now);
        }
        let decision = if is_open && may_be_outage {
            retry.hold(report)
        } else {
            let report = BatchReport { in_handler: report.in_handler && batch.messages == 1, ..report };
            retry.failed(options.retry, outcome, report, self.seed, batch.id)
        };
        let defers = options.is_leased && is_failure && !retry.park;
        match decision {
            RetryDecision::Stop => Verdict::Stop,
            RetryDecision::Park => Verdict::Park,
            RetryDecision::After(delay) if defers => self.defer(now, delay),
            RetryDecision::After(delay) => Verdict::RetryAt(now + delay),
            RetryDecision::Probe if defers => {
                self.defer(now, delay(RetryCause::OpenCircuit, retry.failures, self.seed, batch.id))
            }
            RetryDecision::Probe => {
                // Its dead letter would hold its key and be retried, so parking costs it only its other attempts.
                let may_park = batch.blocks_others && key.is_some() && options.retries_parked;
                self.on_hold.push_back((batch.first, may_park));
                Verdict::Hold
            }
        }
    }

    fn defer(&mut self, now: Millis, delay: Millis) -> Verdict {
        self.breaker.blocked(now);
        Verdict::Defer(delay)
    }

    fn committed(&mut self, now: Millis, options: FailureOptions, batch: FinishedBatch<M>) -> Verdict {
        let FinishedBatch { attempt, report, key, .. } = batch;
        if report.blocked > 0 {
            self.breaker.blocked(now);
        }
        let letters = report.parked.saturating_sub(report.scheduled);
        if report.applied > 0 {
            (self.throttles, self.failed_messages) = Default::default();
            self.slowdown_news = std::mem::take(&mut self.slowdown).next_try().map(|_| false);
        } else if report.stored > 0 && self.slowdown.next_try().is_none() {
            // Another scheduler runs them, and counts their failures.
            self.slowdown = Slowdown::default();
        } else if let Some(limit) = options.park_limit.filter(|_| letters > 0)
            && self.slowdown.parked(now, letters, key.map(|(key, count)| (key, count.min(letters))), limit)
        {
            self.slowdown_news = Some(true);
        }
        Verdict::Done {
            ends_outage: report.applied > 0 && self.breaker.succeeded(now, report.applied, attempt > 1),
        }
    }

    /// Returns whether the handler is slowed, if the last batch has begun a gap or ended the slowdown.
    pub(crate) fn take_slowdown_news(&mut self) -> Option<bool> {
        self.slowdown_news.take()
    }

    /// Records that a tenant's message was applied. The tenants that failed before it are slowed on their own.
    pub(crate) fn tenant_succeeded(&mut self) {
        self.breaker.clear_score();
    }

    pub(crate) fn set_slowed(&mut self, is_slowed: bool) {
        self.slowdown.set(is_slowed);
    }

    /// Adapts the batch mode and the linger time to a batch's speed. `has_backlog` says that more messages were ready.
    pub(crate) fn measure(&mut self, now: Millis, batch: CommittedBatch, has_backlog: bool) {
        let CommittedBatch { messages, took, report, .. } = batch;
        let sample =
            Sample { committed: messages as u64, took, has_backlog, saw_fallback: report.saw_fallback };
        self.contention.observe(self.unix_time + now, sample);
        self.linger.observe(report.round_trip, report.handlers, messages);
    }

    /// Acts on the deadlines that have passed, and returns the batch mode if it has changed.
    pub(crate) fn tick(&mut self, now: Millis) -> Option<BatchMode> {
        self.throttled_until.take_if(|until| *until <= now);
        if self.serial_deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.contention.serial_overran(self.unix_time + now);
        }
        self.contention.tick(self.unix_time + now);
        let mode = self.mode();
        if std::mem::replace(&mut self.reported_mode, mode) == mode {
            return None;
        }
        self.serial_deadline = None;
        Some(mode)
    }

    /// Returns a message on hold that may run now, and whether to park it: one at a time, or each once the breaker has closed.
    pub(crate) fn release(&mut self, now: Millis) -> Option<(M, bool)> {
        let parks = self.early_park_at().is_some_and(|at| at <= now);
        let index = self.first_on_hold(parks)?;
        if parks {
            self.breaker.parked_early(now);
        } else if !self.breaker.admit(now) {
            return None;
        }
        Some((self.on_hold.remove(index)?.0, parks))
    }

    /// Finds the first message that waits to be parked early, or else for a probe. Neither kind delays the other.
    fn first_on_hold(&self, parks: bool) -> Option<usize> {
        let parks_early = self.breaker.early_park_at().is_some();
        self.on_hold.iter().position(|(_, may_park)| (*may_park && parks_early) == parks)
    }

    fn early_park_at(&self) -> Option<Millis> {
        self.breaker.early_park_at().filter(|_| self.first_on_hold(true).is_some())
    }

    /// Takes messages off hold without a retry.
    pub(crate) fn withdraw(&mut self, is_gone: impl Fn(&M) -> bool) {
        self.on_hold.retain(|(message, _)| !is_gone(message));
    }

    pub(crate) fn next_wakeup(&self) -> Option<Millis> {
        let probe = self.breaker.probe_at().filter(|_| self.first_on_hold(false).is_some());
        [probe, self.early_park_at(), self.throttled_until, self.serial_deadline].into_iter().flatten().min()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub(crate) fn is_circuit_open(&self) -> bool {
        self.breaker.is_open()
    }

    /// Returns whether the breaker or a slowdown keeps messages waiting. See [`CircuitBreaker::is_holding`].
    pub(crate) fn is_circuit_holding(&self, now: Millis, is_retrying: bool) -> bool {
        self.breaker.is_holding(now, is_retrying) || self.slowdown.is_holding(now)
    }

    pub(crate) fn mode(&self) -> BatchMode {
        if self.leaves_state { BatchMode::Isolated } else { self.contention.mode() }
    }

    /// Returns whether a batch may have several messages. In an outage, it would only be split again.
    pub(crate) fn allows_several(&self) -> bool {
        matches!(self.mode(), BatchMode::Parallel | BatchMode::Turns)
            && (!self.breaker.is_open() || self.is_skipping)
            && self.slowdown.next_try().is_none()
    }

    pub(crate) fn coordination(&self) -> Coordination {
        if self.leaves_state { Coordination::Independent } else { self.contention.coordination() }
    }

    /// Returns the number of messages below which a batch is small.
    pub(crate) fn small_batch(&self) -> usize {
        self.linger.min_records()
    }

    /// Returns until when a small batch waits for more messages, if it does.
    pub(crate) fn lingers_until(&self, now: Millis) -> Option<Millis> {
        let until = *self.running.values().next_back()? + self.linger.gap();
        (now < until && self.small_batch() > 0 && self.mode() == BatchMode::Parallel).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_a_key_does_not_delay_early_parking() {
        let mut policy = HandlerPolicy::new(0, Millis(0));
        for message in 0..OPEN_AT {
            policy.breaker.failed(Millis(0), message, None, 1, 5);
        }
        policy.on_hold.extend([(0, false), (1, true), (2, true)]);
        let mut released = vec![(0, policy.release(Millis(0)))];
        while let Some(now) = policy.next_wakeup() {
            released.push((now.0, policy.release(now)));
        }
        assert_eq!(released, [(0, Some((1, true))), (100, Some((0, false))), (1_000, Some((2, true)))]);
    }
}
