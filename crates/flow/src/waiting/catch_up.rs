//! Runs a message key's scheduled retries before its next message.
//!
//! A retry that fails may be a bad message, which later ones must overtake, or the sign of an outage, which may end just
//! before the next message runs. Only a success between two of its failures tells them apart. So the next message is
//! *rehearsed*: called, and rolled back.
//!
//! An overtaken retry is *recalled*: tried again before later messages, in case its cause is gone. If it still fails, the
//! batch *passes* all overtaken retries.
//!
//! The retries behind an overtaken one may share its cause, and that may end at any time. So the overtaken one is their
//! *witness*: it must fail once more after one of them was rehearsed, or the batch starts over. A later witness is such
//! a retry too, so it is rehearsed, and applies only if the witness before it still fails.
//!
//! `State` lists the stages, and [`CatchUp::retried`] and [`CatchUp::ran`] hold the transitions. A driver executes
//! [`CatchUp::step`] and reports the result. It ends the batch by itself only after an error that is no result of a call,
//! such as a lost connection or a busy unit.

use super::{Rank, RecallBudget, RetryCost, RunMode};
use crate::Millis;

/// The most retries in one transaction. It bounds their memory, and stays within PostgreSQL's subtransaction cache.
const MAX_BATCH: usize = 32;
/// How long a batch runs retries before it returns to its scheduler, which may have been paused or have other work.
const MAX_DURATION: Millis = Millis(1_000);

/// A batch that has found retries ahead of one of its messages.
#[derive(Clone, Copy, Debug)]
pub struct CatchUpBatch {
    /// The rank of its first message.
    pub rank: Rank,
    pub messages: usize,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// How many waiting messages the handler allows in one transaction.
    pub max_batch: usize,
    /// Whether the handler makes an external call, which cannot be rolled back.
    pub is_external: bool,
    /// Whether the batch is suspected of crashing the process. A retry may be the real cause, so each runs alone.
    pub is_suspect: bool,
}

/// Consecutive retries that precede a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetryPage {
    /// Their ids, in ascending order.
    pub ids: Vec<i64>,
    /// Whether more may follow.
    pub has_more: bool,
}

/// What the driver does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatchUpStep {
    /// Read at least this many more retries, or all that are left. Answer with [`CatchUp::read`].
    Read(usize),
    /// Run these retries in one transaction. Call [`CatchUp::charge`], and answer with [`CatchUp::retried`].
    Retry(Vec<i64>),
    /// The same for one retry, but roll back.
    RehearseRetry(i64),
    /// Run the batch's own messages. Answer with [`CatchUp::ran`].
    Run(RunMode),
    /// Record that the batch overtakes these retries. Answer with [`CatchUp::overtook`].
    Overtake(Vec<i64>),
    /// End the batch without a failure, so that it starts over.
    Restart,
    /// End the batch with the last result of its own messages, other than a successful rehearsal. If they are still behind
    /// retries, the scheduler splits the batch or runs it again.
    End,
}

/// The result of [`CatchUpStep::Retry`] or [`CatchUpStep::RehearseRetry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryResult {
    /// This many of the first retries are no longer scheduled. It is 0 if another worker has changed one of them.
    Finished(usize),
    /// The transaction failed, and its retries are still scheduled. This is the first one's rank.
    Failed(Rank),
    /// The call succeeded, and was rolled back.
    Rehearsed,
}

/// The result of [`CatchUpStep::Run`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageResult {
    /// A message did not run, because these retries precede it.
    Behind(RetryPage),
    /// The call succeeded, and was rolled back.
    Rehearsed,
    /// The batch's only message was applied.
    Applied,
    /// Any other success or failure.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Rehearses the first retry, because there is a witness.
    RehearseRetry,
    /// Rehearses the called witness with this index, which has an older one, after a later retry's rehearsal has succeeded.
    RehearseWitness(usize),
    /// Runs the called witness with this index. It is the oldest, or the one before it has failed since its rehearsal.
    RetryWitness(usize),
    /// Runs a batch of the first retries.
    Retry,
    /// Runs the second retry after the first has failed. Its success replaces the rehearsal of an external call.
    RetrySecond,
    /// Rehearses the message after the first retry has failed.
    Rehearse,
    /// Overtakes the first retry, which has failed on both sides of a success.
    Overtake,
    /// Overtakes all retries, because the rehearsal was an external call and has applied the message.
    OvertakeAll,
    /// Runs the messages after a recall has failed. They may still be behind retries that were never overtaken.
    Pass,
    /// Runs the messages, because no retry is left.
    Run,
    Restart,
    End,
}

impl State {
    /// Only the oldest witness may apply without a rehearsal.
    fn call_witness(index: usize) -> Self {
        if index == 0 { Self::RetryWitness(index) } else { Self::RehearseWitness(index) }
    }
}

/// The state machine that orders one batch and the retries that precede it.
#[derive(Clone, Debug)]
pub struct CatchUp {
    batch: CatchUpBatch,
    deadline: Millis,
    state: State,
    /// The retries that are known to precede the message.
    retries: RetryPage,
    /// How many of them run next. It doubles with each success, up to `max_batch`.
    retry_count: usize,
    max_batch: usize,
    /// Whether the message has been rehearsed since the first retry failed.
    is_rehearsed: bool,
    /// A retry that the batch has gone ahead of. It is cleared when a later retry's rehearsal makes it run again, and
    /// the next one that the batch goes ahead of takes its place.
    witness: Option<i64>,
    /// The witnesses that a rehearsal has made run again, oldest first.
    called_witnesses: Vec<i64>,
    /// How the messages finally run. A batch that has gone ahead of a retry must not recall it.
    mode: RunMode,
}

impl CatchUp {
    /// `retries` are those that the batch's first transaction found.
    #[must_use]
    pub fn new(now: Millis, batch: CatchUpBatch, retries: RetryPage) -> Self {
        // Several waiting messages may include those retries, so their scheduler splits the batch first.
        let must_split = batch.messages > 1 && batch.rank != Rank::LIVE;
        let catch_up = Self {
            batch,
            deadline: now + MAX_DURATION,
            state: if must_split { State::End } else { State::Retry },
            retries,
            retry_count: 1,
            max_batch: if batch.is_suspect { 1 } else { batch.max_batch.clamp(1, MAX_BATCH) },
            is_rehearsed: false,
            witness: None,
            called_witnesses: Vec::new(),
            mode: RunMode::Apply,
        };
        catch_up.debug_check();
        catch_up
    }

    #[must_use]
    pub fn step(&self) -> CatchUpStep {
        self.debug_check();
        let ids = &self.retries.ids;
        match self.state {
            State::Restart => CatchUpStep::Restart,
            State::End => CatchUpStep::End,
            State::OvertakeAll if self.retries.has_more => CatchUpStep::Read(usize::MAX),
            // With a batch to spare, no transition mistakes the last known retry for the last one.
            _ if self.retries.has_more && ids.len() < 2 * self.max_batch => {
                CatchUpStep::Read(2 * self.max_batch - ids.len())
            }
            State::RehearseRetry => CatchUpStep::RehearseRetry(ids[0]),
            State::RehearseWitness(index) => CatchUpStep::RehearseRetry(self.called_witnesses[index]),
            State::RetryWitness(index) => CatchUpStep::Retry(vec![self.called_witnesses[index]]),
            State::Retry => CatchUpStep::Retry(ids[..self.retry_count].to_vec()),
            State::RetrySecond => CatchUpStep::Retry(vec![ids[1]]),
            State::Rehearse => CatchUpStep::Run(RunMode::Rehearse),
            State::Overtake => CatchUpStep::Overtake(vec![ids[0]]),
            State::OvertakeAll => CatchUpStep::Overtake(ids.clone()),
            State::Pass | State::Run => CatchUpStep::Run(self.mode),
        }
    }

    /// Reports the result of [`CatchUpStep::Read`].
    pub fn read(&mut self, page: RetryPage) {
        debug_assert!(matches!(self.step(), CatchUpStep::Read(_)), "nothing was to be read: {self:?}");
        self.retries.ids.extend(page.ids);
        self.retries.has_more = page.has_more;
    }

    /// Updates the handler's budget when the current step's transaction has ended. `first` is the rank of its first
    /// retry, and `cost` is `None` if it committed.
    pub fn charge(&self, budget: &mut RecallBudget, now: Millis, first: Rank, cost: Option<RetryCost>) {
        match cost {
            _ if !self.is_recall(first) => {}
            Some(cost) => budget.failed(now, cost),
            None => *budget = RecallBudget::default(),
        }
    }

    /// Returns the result to report if the current step's transaction was cancelled, or `None` if that ends the batch. An
    /// overtaken retry whose earlier call is still open must not stop its unit again.
    #[must_use]
    pub fn cancelled(&self, first: Rank) -> Option<RetryResult> {
        self.is_recall(first).then_some(RetryResult::Failed(first))
    }

    /// Reports the result of [`CatchUpStep::Retry`] or [`CatchUpStep::RehearseRetry`].
    pub fn retried(&mut self, now: Millis, result: RetryResult) {
        debug_assert!(
            match self.step() {
                CatchUpStep::Retry(_) => result != RetryResult::Rehearsed,
                step => matches!(step, CatchUpStep::RehearseRetry(_)),
            },
            "{result:?} does not answer {self:?}"
        );
        self.state = match (self.state, result) {
            (State::RehearseWitness(index), RetryResult::Rehearsed) => State::call_witness(index - 1),
            // The retry that was rehearsed before this call has another cause.
            (State::RehearseWitness(index) | State::RetryWitness(index), RetryResult::Failed(_)) => {
                if index + 1 < self.called_witnesses.len() {
                    State::RetryWitness(index + 1)
                } else {
                    State::Retry
                }
            }
            // Its cause has ended, so the other overtaken retries go first too.
            (State::RehearseWitness(_) | State::RetryWitness(_), _) => State::Restart,
            (State::RetrySecond, RetryResult::Finished(1)) => State::Overtake,
            (State::RetrySecond, _) => State::Rehearse,
            (_, RetryResult::Rehearsed) => self.retry_rehearsed(),
            (_, RetryResult::Finished(count)) => self.advance(now, count),
            // A message may fail only together with others.
            (_, RetryResult::Failed(_)) if self.retry_count > 1 => {
                (self.max_batch, self.retry_count) = (self.retry_count / 2, 1);
                self.next_retry()
            }
            (_, RetryResult::Failed(first)) => self.first_failed(first),
        };
    }

    /// Reports the result of [`CatchUpStep::Run`].
    pub fn ran(&mut self, result: MessageResult) {
        debug_assert!(matches!(self.step(), CatchUpStep::Run(_)), "{result:?} does not answer {self:?}");
        self.state = match (self.state, result) {
            (State::Rehearse, MessageResult::Rehearsed) => {
                self.is_rehearsed = true;
                self.next_retry()
            }
            (State::Rehearse, MessageResult::Applied) => State::OvertakeAll,
            (State::Pass, MessageResult::Behind(retries)) => {
                let Self { deadline, witness, mode, .. } = *self;
                let called_witnesses = std::mem::take(&mut self.called_witnesses);
                *self = Self {
                    deadline,
                    witness,
                    called_witnesses,
                    mode,
                    ..Self::new(deadline, self.batch, retries)
                };
                self.next_retry()
            }
            _ => State::End,
        };
    }

    /// Reports that [`CatchUpStep::Overtake`] is done.
    pub fn overtook(&mut self, now: Millis) {
        debug_assert!(
            matches!(self.step(), CatchUpStep::Overtake(_)),
            "nothing was to be overtaken: {self:?}"
        );
        self.state = if self.state == State::OvertakeAll {
            State::End
        } else {
            self.go_ahead_of_first();
            self.advance(now, 1)
        };
    }

    /// Returns whether the current step runs a single retry that was overtaken before.
    fn is_recall(&self, first: Rank) -> bool {
        (self.state != State::Retry || self.retry_count == 1) && !first.precedes(self.batch.rank)
    }

    /// Decides what follows when the first retry's rehearsal has succeeded.
    fn retry_rehearsed(&mut self) -> State {
        let Some(witness) = self.witness.take() else { return State::Retry };
        self.called_witnesses.push(witness);
        State::call_witness(self.called_witnesses.len() - 1)
    }

    /// Decides what follows when the first retry has failed alone.
    fn first_failed(&mut self, first: Rank) -> State {
        let CatchUpBatch { messages, attempt, is_external, .. } = self.batch;
        // Only a message that has failed is likely to share an overtaken retry's cause, and so needs a rehearsal.
        let passes_at_once = attempt == 1 || is_external;
        if self.is_recall(first) && (passes_at_once || self.is_rehearsed) {
            self.go_ahead_of_first();
            State::Pass
        } else if self.is_rehearsed {
            State::Overtake
        } else if messages > 1 {
            // A rehearsal needs the message alone.
            State::End
        } else if is_external && self.retries.ids.len() > 1 {
            State::RetrySecond
        } else {
            State::Rehearse
        }
    }

    fn go_ahead_of_first(&mut self) {
        self.mode = RunMode::Pass;
        // A witness needs a rehearsal, which an external call does not allow.
        if !self.batch.is_external {
            self.witness.get_or_insert(self.retries.ids[0]);
        }
    }

    /// Drops the first retries, which no longer precede the message.
    fn advance(&mut self, now: Millis, count: usize) -> State {
        debug_assert!(count <= self.retry_count, "{count} retries finished in {self:?}");
        self.retries.ids.drain(..count);
        self.retry_count = (2 * count).min(self.max_batch).min(self.retries.ids.len()).max(1);
        self.is_rehearsed = false;
        if self.retries.ids.is_empty() {
            State::Run
        } else if self.deadline <= now {
            State::End
        } else {
            self.next_retry()
        }
    }

    fn next_retry(&self) -> State {
        if self.witness.is_some() { State::RehearseRetry } else { State::Retry }
    }

    fn debug_check(&self) {
        let RetryPage { ids, has_more } = &self.retries;
        debug_assert!(ids.is_sorted_by(|one, next| one < next), "retries are out of order: {self:?}");
        debug_assert!(
            ids.last() < Some(&self.batch.rank.id) || self.batch.messages > 1,
            "{self:?} waits for itself"
        );
        debug_assert!(
            (1..=self.max_batch).contains(&self.retry_count),
            "the batch is out of bounds: {self:?}"
        );
        debug_assert!(!ids.is_empty() || !has_more, "unread retries look finished: {self:?}");
        debug_assert!(self.state != State::Run || ids.is_empty(), "the message runs too early: {self:?}");
        debug_assert!(self.witness.is_none() || self.mode == RunMode::Pass, "{self:?} recalls its witness");
    }
}
