use std::collections::BTreeSet;

use crate::handler::batcher::Batcher;
use crate::handler::retry::RetryState;
use crate::handler::verdict::CommittedBatch;
use crate::{
    BatchId, BatchReport, CrashMarker, LaneStart, MAX_CRASHES, Millis, Offset, OnFailure, Outcome, Restarts,
    SubLaneSnapshot, TransactionTask,
};

/// How long a record may keep the unrelated records of its sub-lane waiting. Quick retries stay in place, so that a
/// handler without a circuit breaker does not fail through its whole buffer at full speed.
const MAX_BLOCKING: Millis = Millis(1_000);

/// A serial queue within a lane. It runs one batch at a time, of one or more records.
#[derive(Debug)]
pub(crate) struct SubLane {
    /// The unfinished records.
    pub(crate) queue: BTreeSet<Offset>,
    on_failure: OnFailure,
    state: State,
    /// The failures of its first record.
    pub(crate) first: RetryState,
    /// When its first record first had to wait for a retry.
    retrying_since: Option<Millis>,
    /// When the first of its consecutive failed batches ended.
    failing_since: Option<Millis>,
    /// See [`LaneStart::shares`].
    shares: bool,
    pub(crate) batcher: Batcher<Offset>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Has no work, or may not start any.
    Idle,
    /// Waits to be dispatched.
    Ready,
    Running(BatchId),
    /// In back-off; its record keeps its place.
    Waiting(Millis),
    /// Its record must not be run again.
    Halted,
}

/// The limits that the scheduler puts on a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    /// How many more records the batch may take.
    pub(crate) records: usize,
    /// How many more bytes it may take. Its first record may be larger.
    pub(crate) bytes: usize,
    /// Whether it is the only batch of the process, because its record may crash it.
    pub(crate) alone: bool,
}

/// How many records a shared batch may have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedLimit {
    /// While connections are short.
    pub(crate) max_records: usize,
    /// While they are not.
    pub(crate) brief: usize,
}

/// The records that a sub-lane runs next.
#[derive(Debug)]
pub(crate) struct NextRecords {
    /// Sorted and never empty.
    pub(crate) offsets: Vec<Offset>,
    pub(crate) attempt: u32,
    pub(crate) task: TransactionTask,
    pub(crate) crash_marker: Option<CrashMarker>,
}

impl SubLane {
    pub(crate) fn new(lane: &LaneStart) -> Self {
        Self {
            queue: BTreeSet::new(),
            on_failure: lane.on_failure,
            state: State::Idle,
            first: RetryState::default(),
            retrying_since: None,
            failing_since: None,
            shares: lane.shares,
            batcher: Batcher::new(lane.batch_size),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Idle
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.state == State::Ready
    }

    pub(crate) fn running(&self) -> Option<BatchId> {
        match self.state {
            State::Running(batch) => Some(batch),
            _ => None,
        }
    }

    /// Marks an idle sub-lane ready if it has records or can take some, and returns whether it did.
    pub(crate) fn mark_ready(&mut self, has_unassigned: bool) -> bool {
        if self.state == State::Idle && (has_unassigned || !self.queue.is_empty()) {
            self.state = State::Ready;
            return true;
        }
        false
    }

    /// Ends the back-off.
    pub(crate) fn wake(&mut self) {
        if let State::Waiting(_) = self.state {
            self.state = State::Idle;
        }
    }

    /// Stops starting batches. Running batches continue.
    pub(crate) fn retire(&mut self) {
        if let State::Ready | State::Waiting(_) = self.state {
            self.state = State::Idle;
        }
    }

    pub(crate) fn halt(&mut self) {
        self.state = State::Halted;
    }

    /// Starts a batch of the lowest offsets in the queue and in `unassigned`, within the size and byte limits.
    /// `joined` has the offsets of the sub-lanes that join it. Returns `None` if others have taken all the records.
    ///
    /// Records left in `unassigned` have higher offsets than those taken, so a failed record stays first. A record that has
    /// crashed a process runs alone.
    pub(crate) fn start(
        &mut self,
        batch: BatchId,
        unassigned: &mut BTreeSet<Offset>,
        joined: Vec<Offset>,
        bytes: impl Fn(Offset) -> usize,
        BatchLimits { records, bytes: max_bytes, alone }: BatchLimits,
        restarts: Restarts,
    ) -> Option<NextRecords> {
        if self.state != State::Ready {
            return None;
        }
        let RetryState { failures, park, .. } = self.first;
        let max_records = match self.queue.first() {
            _ if failures > 0 || park => 1,
            Some(first) => self.batcher.limit_from(*first),
            None => self.batcher.limit(),
        };
        let max_records = max_records.min(records);
        let mut offsets: Vec<_> =
            self.queue.iter().take(max_records).chain(unassigned.iter().take(max_records)).copied().collect();
        offsets.extend(joined);
        offsets.sort_unstable();
        offsets.truncate(max_records);
        let mut left = max_bytes;
        let fits = |(index, offset): &(usize, &Offset)| {
            let bytes = bytes(**offset);
            let fits = *index == 0
                || (bytes <= left && self.batcher.rerun_limit(**offset).is_none_or(|limit| *index < limit));
            left = left.saturating_sub(bytes);
            fits
        };
        let fitting = offsets.iter().enumerate().take_while(fits).count();
        offsets.truncate(fitting);
        if let Some(at) = offsets.iter().position(|offset| restarts.crashes(*offset) > 0) {
            offsets.truncate(at.max(1));
        }
        let Some(&first) = offsets.first() else {
            self.state = State::Idle;
            return None;
        };
        let crashes = restarts.crashes(first);
        if !park && crashes >= MAX_CRASHES && self.on_failure == OnFailure::Park {
            self.first = RetryState::parking(crashes);
        }
        let RetryState { failures, park, .. } = self.first;
        self.queue.extend(offsets.iter().filter(|offset| unassigned.remove(offset)));
        self.state = State::Running(batch);
        Some(NextRecords {
            offsets,
            attempt: if park { failures } else { failures.saturating_add(1) },
            task: if park { TransactionTask::Park } else { TransactionTask::Apply },
            crash_marker: (alone || crashes > 0).then(|| restarts.crash_marker(first)),
        })
    }

    /// Returns the limits of a batch that it shares, if it is ready and no failure makes it run by itself.
    pub(crate) fn shared_limit(&self) -> Option<SharedLimit> {
        let limit = SharedLimit { max_records: self.batcher.limit(), brief: self.batcher.brief() };
        (self.shares && self.is_ready() && self.failing_since.is_none() && !self.batcher.is_splitting())
            .then_some(limit)
    }

    /// Lets another sub-lane's batch run its first records.
    pub(crate) fn join(&mut self, batch: BatchId) {
        debug_assert_eq!(self.state, State::Ready, "only a ready sub-lane joins a batch");
        self.state = State::Running(batch);
    }

    /// Ends a batch that it had joined, which has processed its records up to `last`.
    pub(crate) fn joined_batch_finished(&mut self, last: Option<&Offset>, committed: CommittedBatch) {
        let own: Vec<_> = self.queue.iter().take_while(|offset| Some(*offset) <= last).copied().collect();
        self.finished(&own, committed);
    }

    pub(crate) fn finished(&mut self, offsets: &[Offset], committed: CommittedBatch) {
        debug_assert!(self.running().is_some(), "{offsets:?} finished without a batch: {self:?}");
        self.batcher.committed(offsets, committed);
        for offset in offsets {
            self.queue.remove(offset);
        }
        self.state = State::Idle;
        self.first = RetryState::default();
        self.retrying_since = None;
        self.failing_since = None;
    }

    pub(crate) fn failed(&mut self, now: Millis, offsets: &[Offset], outcome: Outcome, report: BatchReport) {
        debug_assert!(self.running().is_some(), "{offsets:?} failed without a batch: {self:?}");
        self.state = State::Idle;
        self.failing_since.get_or_insert(now);
        self.batcher.failed(offsets, outcome, report);
    }

    /// Records the failure of a batch with this many records from several partitions.
    pub(crate) fn shared_batch_failed(&mut self, now: Millis, outcome: Outcome, records: usize) {
        self.state = State::Idle;
        self.failing_since.get_or_insert(now);
        if outcome == Outcome::Environment {
            self.batcher.aborted(records);
        }
    }

    pub(crate) fn wait_until(&mut self, now: Millis, report: BatchReport, at: Millis) {
        let failed_at = (!report.is_behind_stored).then_some(now);
        self.retrying_since = self.retrying_since.or(failed_at).filter(|_| !report.is_postponed);
        self.state = State::Waiting(at);
    }

    /// Returns its first record, if that will have blocked the others for too long by its next retry.
    pub(crate) fn blocker(&self) -> Option<Offset> {
        let State::Waiting(until) = self.state else { return None };
        let is_blocking = self.first.is_retry() && self.failing_since? + MAX_BLOCKING <= until;
        self.queue.first().copied().filter(|_| is_blocking)
    }

    /// Moves the records that do not stay to a new, idle sub-lane.
    pub(crate) fn split_off(&mut self, stays: impl Fn(Offset) -> bool) -> Self {
        let (kept, moved): (Vec<_>, Vec<_>) = self.queue.iter().partition(|offset| stays(**offset));
        let mut batcher = self.batcher.clone();
        batcher.remove(&kept);
        self.batcher.remove(&moved);
        self.queue = kept.into_iter().collect();
        Self {
            queue: moved.into_iter().collect(),
            state: State::Idle,
            first: RetryState::default(),
            retrying_since: None,
            failing_since: None,
            batcher,
            ..*self
        }
    }

    pub(crate) fn snapshot(&self) -> SubLaneSnapshot {
        SubLaneSnapshot {
            running: self.running(),
            waiting_until: match self.state {
                State::Waiting(until) => Some(until),
                _ => None,
            },
            failures: self.first.failures,
            retrying: self.retrying_since.zip(self.queue.first().copied()),
            stuck: self.queue.first().copied().filter(|_| self.first.is_stuck()),
            halted: self.state == State::Halted,
        }
    }
}
