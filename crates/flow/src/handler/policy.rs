//! Decides whether a handler may start a batch, and what follows from a batch's result.

use std::collections::{BTreeMap, VecDeque};

use super::contention::{ContentionPolicy, SERIAL_TIMEOUT, Sample};
use super::linger::Linger;
use super::retry::{RetryCause, RetryDecision, RetryState, delay};
use super::sizer::BatchTimes;
use super::throttle::Throttle;
use super::verdict::{CommittedBatch, FailureOptions, FinishedBatch, Verdict};
use crate::{BatchId, BatchMode, BatchReport, CircuitBreaker, Coordination, Millis, Outcome, ParkLimiter};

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
    /// The failed messages that wait for the breaker.
    on_hold: VecDeque<M>,
    /// The rate limits of untried messages and of retries while the breaker is open. Neither uses up the other's.
    throttles: [Throttle; 2],
    /// When a batch that a throttle refused may start.
    throttled_until: Option<Millis>,
    /// Whether the last batch committed without a handler call, as for duplicates and blocked messages.
    is_skipping: bool,
    park_limiter: ParkLimiter,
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
            on_hold: VecDeque::new(),
            throttles: Default::default(),
            throttled_until: None,
            is_skipping: false,
            park_limiter: ParkLimiter::default(),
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
        if let Some(until) = self.throttle(retry).until(now).filter(|_| !retry.park) {
            self.throttled_until = Some(self.throttled_until.map_or(until, |other| other.min(until)));
            return false;
        }
        self.limit_serial_batch();
        self.serial_batch().is_none()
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
        if batch.messages > 1
            && (is_failure || report.conflict || report.is_behind_stored || report.is_postponed)
        {
            return Verdict::Split;
        }
        let may_be_outage =
            options.circuit_breaker && outcome == Outcome::Failed && !retry.park && !report.is_data_error;
        // A breaker that covers only this call has seen none of the message's earlier failures.
        let attempt = if may_be_outage { batch.attempt } else { 1 };
        let is_open = (may_be_outage || report.needs_breaker)
            && self.breaker.failed(now, batch.first, batch.key, attempt, options.retry.attempts);
        // Leases are spaced out instead, so that no message waits in a worker.
        if is_open && !options.is_leased {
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
                self.on_hold.push_back(batch.first);
                Verdict::Hold
            }
        }
    }

    fn defer(&mut self, now: Millis, delay: Millis) -> Verdict {
        self.breaker.blocked(now);
        Verdict::Defer(delay)
    }

    fn committed(&mut self, now: Millis, options: FailureOptions, batch: FinishedBatch<M>) -> Verdict {
        let FinishedBatch { messages, attempt, report, .. } = batch;
        if report.blocked > 0 {
            self.breaker.blocked(now);
        }
        if report.applied > 0 {
            self.throttles = Default::default();
        }
        let ends_outage = report.applied > 0 && self.breaker.succeeded(now, report.applied, attempt > 1);
        // The few messages that an open breaker releases must not pause the consumer in a long outage.
        let is_released = options.circuit_breaker && attempt > 1 && self.breaker.is_open();
        let limit = options.park_limit.filter(|_| !is_released);
        let tried = messages.saturating_sub(report.blocked);
        let parked = report.towards_park_limit();
        let reaches_park_limit = limit.is_some_and(|limit| self.park_limiter.trips(tried, parked, limit));
        self.is_paused |= reaches_park_limit;
        Verdict::Done { ends_outage, reaches_park_limit }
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

    /// Returns a message on hold that may be retried now: one per probe, or each once the breaker has closed.
    pub(crate) fn release(&mut self, now: Millis) -> Option<M> {
        self.on_hold.pop_front_if(|_| self.breaker.admit(now))
    }

    /// Takes messages off hold without a retry.
    pub(crate) fn withdraw(&mut self, is_gone: impl Fn(&M) -> bool) {
        self.on_hold.retain(|message| !is_gone(message));
    }

    pub(crate) fn next_wakeup(&self) -> Option<Millis> {
        let probe = self.breaker.probe_at().filter(|_| !self.on_hold.is_empty());
        [probe, self.throttled_until, self.serial_deadline].into_iter().flatten().min()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        // The operator who resumes it has seen the dead letters so far.
        if self.is_paused && !is_paused {
            self.park_limiter = ParkLimiter::default();
        }
        self.is_paused = is_paused;
    }

    pub(crate) fn is_circuit_open(&self) -> bool {
        self.breaker.is_open()
    }

    /// See [`CircuitBreaker::is_holding`].
    pub(crate) fn is_circuit_holding(&self, now: Millis, is_retrying: bool) -> bool {
        self.breaker.is_holding(now, is_retrying)
    }

    pub(crate) fn mode(&self) -> BatchMode {
        if self.leaves_state { BatchMode::Isolated } else { self.contention.mode() }
    }

    /// Returns whether a batch may have several messages. In an outage, it would only be split again.
    pub(crate) fn allows_several(&self) -> bool {
        matches!(self.mode(), BatchMode::Parallel | BatchMode::Turns)
            && (!self.breaker.is_open() || self.is_skipping)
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
