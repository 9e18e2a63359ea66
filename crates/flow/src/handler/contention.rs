//! Chooses how a handler's messages share transactions when its batches compete for locks.
//!
//! A batch holds the locks of all its messages, so batches can deadlock where single messages cannot. When conflicts
//! cost more than batching saves, the policy measures single messages, then serial mode (one batch at a time), and
//! keeps the faster. It retries parallel batches once per [`CYCLE`].
//!
//! Processes must agree, because one that batches can starve those that do not. They switch at multiples of Unix time,
//! and a process joins any peer that has fallen back to single messages. Clock skew costs only speed.

use super::sizer::BatchTimes;
use crate::Millis;

/// Parallel batches are retried at each multiple of this.
const CYCLE: u64 = 60_000;
/// The measurement of single messages ends at a multiple of this.
const SLOT: u64 = 500;
/// The shortest measurement.
const WINDOW: u64 = 200;
/// How long transactions of the previous mode may still run after a switch, here or in a peer.
const SETTLE: u64 = 100;
/// How many rounds of conflicts end parallel batches, unless successful batches have made up for them.
const STRIKES: u32 = 3;
/// How often a cycle measures serial mode before it settles for single messages.
const TRIALS: u32 = 4;
/// How long one batch may keep a handler's other sub-lanes waiting in serial mode.
pub(crate) const SERIAL_TIMEOUT: Millis = Millis(2_000);

/// How a handler's messages share transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum BatchMode {
    /// Batches run concurrently.
    #[default]
    Parallel,
    /// Serial mode: one batch runs at a time, across all processes. Logs and metrics show this name.
    Turns,
    /// Each message has its own transaction, because of lock conflicts.
    Single,
    /// Each message has its own transaction, because the handler leaves state in it.
    Isolated,
}

/// How a batch coordinates with its handler's other batches, in any process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coordination {
    /// The batch does not coordinate.
    Independent,
    /// It waits for the handler's serial lock.
    Serial,
    /// It shows peers that this process has fallen back to single messages.
    SignalFallback,
}

/// What a finished batch says about contention.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The records that it committed: 0 after a conflict.
    pub(crate) committed: u64,
    /// The batch's duration, including the wait for the serial lock.
    pub(crate) took: BatchTimes,
    /// Whether its sub-lane has more records. Without a backlog, a rate says nothing about capacity.
    pub(crate) has_backlog: bool,
    pub(crate) saw_fallback: bool,
}

/// One handler's policy. Its times are Unix times in milliseconds.
#[derive(Debug, Default)]
pub(crate) struct ContentionPolicy {
    state: State,
    /// When the state began.
    since: u64,
    /// Whether this process had conflicts of its own in this cycle. Only then does it signal, so that processes cannot
    /// keep each other in fallback after the contention has ended.
    had_conflicts: bool,
    trials: u32,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// `debt` is the time lost to conflicts that batching has not yet saved.
    Parallel {
        debt: u64,
        strikes: u32,
        last_strike: u64,
    },
    /// Measures single messages. `backlog` counts the batches with a backlog, minus those without.
    Measuring {
        from: Option<u64>,
        records: u64,
        backlog: i64,
    },
    Serial {
        /// The rate of single messages, per second.
        baseline: u64,
        /// Whole batches, with their waits and conflicts.
        batches: Rate,
        /// The handler calls of committed batches. Serial mode cannot be faster than these, whatever peers do.
        calls: Rate,
    },
    Single,
}

#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    records: u64,
    millis: u64,
}

impl Rate {
    fn add(&mut self, records: u64, millis: u64) {
        self.records += records;
        self.millis += millis;
    }

    /// Returns whether at least `millis` were measured, at fewer records per second than `rate`.
    fn is_below(self, rate: u64, millis: u64) -> bool {
        self.millis >= millis && self.records * 1_000 < rate * self.millis
    }
}

impl Default for State {
    fn default() -> Self {
        Self::Parallel { debt: 0, strikes: 0, last_strike: 0 }
    }
}

const MEASURING: State = State::Measuring { from: None, records: 0, backlog: 0 };

impl ContentionPolicy {
    pub(crate) fn mode(&self) -> BatchMode {
        match self.state {
            State::Parallel { .. } => BatchMode::Parallel,
            State::Serial { .. } => BatchMode::Turns,
            State::Measuring { .. } | State::Single => BatchMode::Single,
        }
    }

    pub(crate) fn coordination(&self) -> Coordination {
        match self.mode() {
            BatchMode::Turns => Coordination::Serial,
            BatchMode::Single if self.had_conflicts => Coordination::SignalFallback,
            _ => Coordination::Independent,
        }
    }

    /// Starts a new cycle if one is due.
    pub(crate) fn tick(&mut self, Millis(now): Millis) {
        if now / CYCLE > self.since / CYCLE {
            *self = Self { since: now, ..Self::default() };
        }
    }

    /// Ends serial mode, because one slow transaction is blocking all others.
    pub(crate) fn serial_overran(&mut self, Millis(now): Millis) {
        (self.state, self.since) = (State::Single, now);
    }

    pub(crate) fn observe(&mut self, Millis(now): Millis, sample: Sample) {
        let started = now.saturating_sub(sample.took.all.0);
        if started >= self.since
            && let Some(state) = self.next_state(now, started, sample)
        {
            (self.state, self.since) = (state, now);
        }
    }

    fn next_state(&mut self, now: u64, started: u64, sample: Sample) -> Option<State> {
        let Sample {
            committed,
            took: BatchTimes { all: Millis(all), handlers: Millis(handlers) },
            has_backlog,
            ..
        } = sample;
        let is_settled = started >= self.since + SETTLE;
        let saw_fallback = sample.saw_fallback && is_settled;
        self.had_conflicts |= committed == 0;
        match &mut self.state {
            State::Parallel { debt, strikes, last_strike } if committed == 0 => {
                *debt += all.max(1);
                // Batches that fail together are one round.
                if started >= *last_strike {
                    (*strikes, *last_strike) = (*strikes + 1, now);
                }
                (*strikes >= STRIKES).then_some(MEASURING)
            }
            State::Parallel { debt, strikes, .. } => {
                // A low estimate of the commits saved, because the batch may also have waited for locks.
                *debt =
                    debt.saturating_sub(((committed - 1) * all.saturating_sub(handlers) / 2).min(all / 4));
                if *debt == 0 {
                    *strikes = 0;
                }
                saw_fallback.then_some(MEASURING)
            }
            State::Measuring { from: from @ None, .. } => {
                *from = is_settled.then_some(now);
                None
            }
            State::Measuring { from: Some(from), records, backlog } => {
                *records += committed;
                *backlog += if has_backlog { 1 } else { -1 };
                if now < (*from + WINDOW).next_multiple_of(SLOT) {
                    return None;
                }
                let baseline = *records * 1_000 / (now - *from);
                Some(if *backlog > 0 {
                    State::Serial { baseline, batches: Rate::default(), calls: Rate::default() }
                } else {
                    MEASURING
                })
            }
            State::Serial { baseline, batches, calls } => {
                if committed > 0 {
                    calls.add(committed, handlers);
                }
                if calls.is_below(*baseline, WINDOW / 5) {
                    return Some(State::Single);
                }
                if is_settled && has_backlog {
                    batches.add(committed, all);
                }
                // Serial mode must win by 5 %, and a clear loss need not be measured for long.
                let has_lost = batches.is_below(*baseline * 105 / 100, 2 * WINDOW)
                    || batches.is_below(*baseline / 2, WINDOW / 2);
                if !has_lost && !saw_fallback {
                    return None;
                }
                self.trials += 1;
                // The baseline may be stale, as after a rebalance, or a peer may have been out of step.
                Some(if self.trials < TRIALS { MEASURING } else { State::Single })
            }
            State::Single => None,
        }
    }
}
