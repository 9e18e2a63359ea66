//! Decides which records of one partition must be reread.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Instant;

use super::AuditConfig;
use crate::offsets::PartitionOffsets;

/// Beyond this many, checkpoints are further apart, which only widens a reread.
const MAX_PENDING: usize = 128;
/// How many times the limit of records in flight a delivery can be ahead of the persisted start offset. That offset
/// trails the broker's by up to one limit, and deliveries lead the broker's by up to another. The third is a margin.
const IN_FLIGHT_FACTOR: i64 = 3;

/// No record at or after `offset` was delivered before the group reached `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub offset: i64,
    pub epoch: i32,
}

pub(super) struct PartitionAudit {
    /// Every record before this checkpoint is processed.
    pub verified: Checkpoint,
    /// Later checkpoints, each with the time by which the broker had completed every record before it.
    pending: VecDeque<(Checkpoint, Option<Instant>)>,
    completed: i64,
    /// Where the next reread starts, if that is after `verified`.
    reread_to: i64,
    /// The reread records that the worker has not acknowledged.
    unacknowledged: BTreeSet<i64>,
}

impl PartitionAudit {
    pub fn new(verified: Checkpoint) -> Self {
        Self {
            verified,
            pending: VecDeque::new(),
            completed: 0,
            reread_to: 0,
            unacknowledged: BTreeSet::new(),
        }
    }

    /// Records offsets that were read between `started` and `now`, after `epoch`. Returns the offsets that needed a
    /// reread, but that the topic no longer has.
    pub fn observe(
        &mut self,
        config: &AuditConfig,
        (offsets, epoch): (PartitionOffsets, i32),
        (started, now): (Instant, Instant),
    ) -> Option<Range<i64>> {
        // A recreated group counts from zero, and a truncated log reuses offsets.
        if epoch < self.newest().epoch || offsets.log_end < self.newest().offset {
            self.pending.clear();
            self.verified = Checkpoint { offset: self.verified.offset.min(offsets.log_end), epoch: 0 };
            (self.completed, self.reread_to) = (0, self.reread_to.min(offsets.log_end));
        }
        self.completed = self.completed.max(offsets.completed());
        let deleted = self.suspect(config, epoch).map(|range| range.start..range.end.min(offsets.log_start));
        if offsets.log_start > self.verified.offset {
            self.reread_to = self.reread_to.max(offsets.log_start);
        }

        let reach = config.max_in_flight.map(|records| self.completed + IN_FLIGHT_FACTOR * records);
        let offset = reach.map_or(offsets.log_end, |reach| reach.min(offsets.log_end));
        let checkpoint = Checkpoint { offset, epoch };
        if offset == self.newest().offset {
            *self.pending.back_mut().map_or(&mut self.verified, |(newest, _)| newest) = checkpoint;
        } else if offset > self.newest().offset && self.pending.len() < MAX_PENDING {
            self.pending.push_back((checkpoint, None));
        }
        for (checkpoint, completed_at) in &mut self.pending {
            if checkpoint.offset <= self.completed {
                completed_at.get_or_insert(now);
            }
        }

        self.advance();
        while let Some(&(next, Some(completed_at))) = self.pending.front()
            && completed_at + config.grace <= started
            && !config.is_suspect(self.verified, epoch)
            && self.unacknowledged.is_empty()
        {
            self.verified = next;
            self.pending.pop_front();
        }
        deleted.filter(|range| !range.is_empty())
    }

    /// Marks every record for a reread that may have been delivered since `verified`.
    pub fn suspect_all(&mut self) {
        self.pending.clear();
        self.verified.epoch = i32::MIN;
    }

    /// Returns the first offset that is neither verified, reread nor known to be deleted.
    pub fn position(&self) -> i64 {
        self.verified.offset.max(self.reread_to)
    }

    /// Returns the next offsets to reread: completed ones that were in flight during too many epochs.
    pub fn suspect(&self, config: &AuditConfig, epoch: i32) -> Option<Range<i64>> {
        let from = self.position();
        let (mut before, mut to) = (self.verified, self.completed);
        for &(checkpoint, _) in &self.pending {
            if checkpoint.offset <= from {
                before = checkpoint;
            } else if !config.is_suspect(checkpoint, epoch) {
                to = to.min(checkpoint.offset);
                break;
            }
        }
        (from < to && config.is_suspect(before, epoch)).then_some(from..to)
    }

    /// Records that the worker received these offsets, and that there is no other record before `next`.
    pub fn reread(&mut self, offsets: impl IntoIterator<Item = i64>, next: i64) {
        self.unacknowledged.extend(offsets);
        self.reread_to = self.reread_to.max(next);
        self.advance();
    }

    pub fn acknowledged(&mut self, offset: i64) {
        self.unacknowledged.remove(&offset);
        self.advance();
    }

    fn newest(&self) -> Checkpoint {
        self.pending.back().map_or(self.verified, |(checkpoint, _)| *checkpoint)
    }

    /// Moves `verified` over the reread records that are acknowledged.
    fn advance(&mut self) {
        let offset = self.unacknowledged.first().map_or(self.reread_to, |first| self.reread_to.min(*first));
        self.verified.offset = self.verified.offset.max(offset);
        while let Some(&(next, _)) = self.pending.front()
            && next.offset <= self.verified.offset
        {
            self.verified.epoch = next.epoch;
            self.pending.pop_front();
        }
    }
}
