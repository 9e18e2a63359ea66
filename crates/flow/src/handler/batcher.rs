//! Decides how many messages share a batch, and splits a failed one until its culprit runs alone.

use std::collections::BTreeSet;

use super::sizer::{BatchSizer, BatchTimes};
use super::verdict::CommittedBatch;
use crate::{BatchReport, Outcome};

/// Sizes the batches of a sub-lane or a queue. `M` identifies a message.
#[derive(Clone, Debug)]
pub(crate) struct Batcher<M> {
    sizer: BatchSizer,
    /// The messages at which a batch failed. Each runs alone.
    culprits: BTreeSet<M>,
    reruns: Vec<Rerun<M>>,
}

/// The unfinished messages of a failed batch.
#[derive(Clone, Debug)]
struct Rerun<M> {
    messages: BTreeSet<M>,
    /// Whether the culprit is among them, so that they run in halves. Otherwise they precede it, and run together.
    has_culprit: bool,
}

impl<M: Copy + Ord> Batcher<M> {
    pub(crate) fn new(max_messages: usize) -> Self {
        Self { sizer: BatchSizer::new(max_messages), culprits: BTreeSet::new(), reruns: Vec::new() }
    }

    /// Returns the size of a batch of messages that have not run yet.
    pub(crate) fn limit(&self) -> usize {
        self.sizer.limit()
    }

    /// See [`BatchSizer::is_fast`].
    pub(crate) fn is_fast(&self) -> bool {
        self.sizer.is_fast()
    }

    /// Returns how many calls take no longer than a transaction's overhead.
    pub(crate) fn brief(&self) -> usize {
        self.sizer.brief()
    }

    /// Returns the size of a batch that starts with this message.
    pub(crate) fn limit_from(&self, first: M) -> usize {
        self.rerun_limit(first).unwrap_or_else(|| self.limit())
    }

    /// Returns the largest batch that a message of a failed batch may join.
    pub(crate) fn rerun_limit(&self, message: M) -> Option<usize> {
        if self.culprits.contains(&message) {
            return Some(1);
        }
        let Rerun { messages, has_culprit } =
            self.reruns.iter().find(|rerun| rerun.messages.contains(&message))?;
        Some(if *has_culprit { (messages.len() / 2).max(1) } else { messages.len() })
    }

    /// Returns whether it is still splitting a failed batch.
    pub(crate) fn is_splitting(&self) -> bool {
        !self.culprits.is_empty() || !self.reruns.is_empty()
    }

    fn is_rerun(&self, messages: &[M]) -> bool {
        messages.first().is_some_and(|first| self.rerun_limit(*first).is_some())
    }

    /// Records a successful batch, of which `own` are this batcher's messages.
    pub(crate) fn committed(&mut self, own: &[M], batch: CommittedBatch) {
        let CommittedBatch { messages, attempt, took, report } = batch;
        // A failed batch has already counted its culprit.
        if messages == 1 && (report.parked > 0 || attempt > 1) && !self.is_rerun(own) {
            self.sizer.handler_failed();
        }
        self.remove(own);
        if report.serial_wait.is_some() {
            self.sizer.end_caution();
        }
        self.sizer.done(messages, BatchTimes { all: batch.working_time(), ..took });
        self.sizer.used_subtransactions(messages, report.subtransactions);
    }

    /// Records a failed batch, and decides how its messages run again.
    pub(crate) fn failed(&mut self, batch: &[M], outcome: Outcome, report: BatchReport) {
        let is_failure = matches!(outcome, Outcome::Failed | Outcome::Rejected);
        if batch.len() == 1 {
            if self.is_rerun(batch) {
                self.remove(batch);
                self.culprits.extend(batch);
            }
            return;
        }
        match outcome {
            Outcome::Environment => self.aborted(batch.len()),
            // A postponement discards the batch's claims, as a failure does.
            _ if report.is_postponed || (is_failure && !self.is_rerun(batch)) => self.sizer.handler_failed(),
            Outcome::Cancelled if report.culprit.is_some() => {}
            _ if is_failure || report.is_behind_stored => {}
            _ => return,
        }
        match report.culprit.filter(|index| *index < batch.len() && !report.conflict) {
            Some(index) => {
                self.culprits.insert(batch[index]);
                self.rerun(batch, index, false);
            }
            None if outcome == Outcome::Environment => self.rerun(batch, 0, false),
            None => self.bisect(batch),
        }
    }

    /// Makes a batch run again in halves.
    pub(crate) fn bisect(&mut self, batch: &[M]) {
        self.rerun(batch, batch.len(), true);
    }

    /// Replaces the reruns that a batch was part of with one of its first `count` messages.
    fn rerun(&mut self, batch: &[M], count: usize, has_culprit: bool) {
        self.reruns.retain(|rerun| !batch.iter().any(|message| rerun.messages.contains(message)));
        if count > 0 {
            self.reruns.push(Rerun { messages: batch[..count].iter().copied().collect(), has_culprit });
        }
    }

    /// Records that the database aborted a transaction of this many messages.
    pub(crate) fn aborted(&mut self, messages: usize) {
        self.sizer.aborted(messages);
    }

    /// Drops what it knows about messages that will not run again.
    pub(crate) fn remove(&mut self, messages: &[M]) {
        for message in messages {
            self.culprits.remove(message);
            self.reruns.retain_mut(|rerun| {
                rerun.messages.remove(message);
                !rerun.messages.is_empty()
            });
        }
    }
}
