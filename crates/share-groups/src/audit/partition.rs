//! Decides which records of one partition must be reread.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Instant;

use super::AuditConfig;
use super::standstill::Standstill;
use crate::offsets::PartitionOffsets;

/// Beyond this many, checkpoints are further apart, which only widens a reread.
const MAX_PENDING: usize = 128;
/// The value of `forced_to` until the group reports its position in the current log.
pub(super) const UNBOUNDED: i64 = i64::MAX;

/// No record at or after `offset` lost a delivery before the group reached `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub offset: i64,
    pub epoch: i32,
}

pub(super) struct PartitionAudit {
    /// Every record before this checkpoint is processed.
    pub verified: Checkpoint,
    /// The leader epoch of the log to which the offsets refer.
    pub leader_epoch: i32,
    /// The group may skip any record before this offset, so each is reread once the group has passed it.
    pub forced_to: i64,
    /// The end of the log when this worker joined, or found the group recreated. Only a group without members can be
    /// deleted or rewound, and the first worker to return overwrites the bookmark that shows it.
    pub joined_at: Option<i64>,
    pub standstill: Option<Standstill>,
    /// If the group may deliver nothing more, the records before this offset are read directly.
    pub direct_to: Option<i64>,
    /// How far the group is, at most.
    passed: i64,
    stable_end: i64,
    /// Later checkpoints, each with the time by which the broker had completed every record before it.
    pending: VecDeque<(Checkpoint, Option<Instant>)>,
    completed: i64,
    /// Where the next reread starts, if that is after `verified`.
    reread_to: i64,
    /// The reread records that the worker has not acknowledged.
    unacknowledged: BTreeSet<i64>,
}

impl PartitionAudit {
    pub fn new(verified: Checkpoint, leader_epoch: i32, forced_to: i64) -> Self {
        Self {
            verified,
            leader_epoch,
            forced_to,
            joined_at: None,
            standstill: None,
            direct_to: None,
            passed: 0,
            stable_end: 0,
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
        let is_truncated = offsets.log_end < self.newest().offset || offsets.start > Some(offsets.later_end);
        if is_truncated || offsets.diverged_at.is_some() {
            self.rewind(offsets.diverged_at.unwrap_or(offsets.log_end).min(offsets.log_end));
        }
        if let Some(progress) = offsets.progress().filter(|_| self.forced_to == UNBOUNDED) {
            // The group keeps its acknowledgements, which can be anywhere among the records that were in flight.
            self.forced_to = progress + config.reach;
        }
        // A group that is ahead of the log reports no lag.
        self.passed = offsets.progress().unwrap_or(offsets.stable_end).min(offsets.stable_end);
        self.standstill = Standstill::observe(self.standstill, &offsets, now);
        let suspect =
            self.standstill.filter(|standstill| standstill.is_suspect(&offsets, config.max_in_flight));
        // A retry also stops the group, so the worker reads on only once it has processed the record that the group lacks.
        self.direct_to =
            suspect.map(
                |Standstill { offset, .. }| {
                    if self.verified.offset > offset { offsets.stable_end } else { offset + 1 }
                },
            );
        // A recreated group counts from zero.
        if epoch < self.newest().epoch {
            self.pending.clear();
            (self.verified.epoch, self.completed) = (0, 0);
            // An operator may have started it after unprocessed records.
            self.forced_to = self.forced_to.max(offsets.completed());
            self.joined_at = None;
        }
        self.joined_at.get_or_insert(offsets.log_end);
        // The group may or may not have completed what retention deleted since the last snapshot.
        let overtaken = (self.stable_end > 0).then(|| self.completed.max(self.position()));
        (self.leader_epoch, self.stable_end) =
            (self.leader_epoch.max(offsets.leader_epoch), offsets.stable_end);
        self.completed = self.completed.max(offsets.completed());
        let deleted = match self.suspect(config, epoch) {
            Some(range) => Some(range.start..range.end.min(offsets.log_start)),
            None => overtaken.map(|start| start..offsets.log_start),
        };
        if offsets.log_start > self.verified.offset {
            self.reread_to = self.reread_to.max(offsets.log_start);
        }

        let offset = offsets.reach;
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
            && self.forced_to <= self.verified.offset
        {
            self.verified = next;
            self.pending.pop_front();
        }
        deleted.filter(|range| !range.is_empty())
    }

    /// Forgets all offsets from `offset`, which new records may reuse.
    fn rewind(&mut self, offset: i64) {
        self.pending.retain(|(checkpoint, _)| checkpoint.offset <= offset);
        self.verified.offset = self.verified.offset.min(offset);
        (self.completed, self.reread_to) = (self.completed.min(offset), self.reread_to.min(offset));
        self.forced_to = UNBOUNDED;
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

    /// Returns the next offsets to reread: forced ones, or completed ones that were in flight during too many epochs.
    pub fn suspect(&self, config: &AuditConfig, epoch: i32) -> Option<Range<i64>> {
        let from = self.position();
        let forced = from..self.forced_to.min(self.passed).max(self.direct_to.unwrap_or(0));
        if !forced.is_empty() {
            return Some(forced);
        }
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

    /// Records that the worker received these offsets, and that `read` has no other record.
    pub fn reread(&mut self, offsets: impl IntoIterator<Item = i64>, read: Range<i64>) {
        // The audit may have been rewound during the read.
        if read.start <= self.position() {
            self.unacknowledged.extend(offsets);
            self.reread_to = self.reread_to.max(read.end);
            self.advance();
        }
    }

    pub fn acknowledged(&mut self, offset: i64) {
        self.unacknowledged.remove(&offset);
        self.advance();
    }

    /// Returns the offset at which the group has stayed for longer than a job usually takes.
    pub fn stopped_at(&self) -> Option<i64> {
        self.standstill.filter(Standstill::has_lasted).map(|standstill| standstill.offset)
    }

    /// Returns the `reach` of an earlier snapshot, unless it is verified.
    pub fn reach(&self) -> Option<i64> {
        self.pending.back().map(|(checkpoint, _)| checkpoint.offset)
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
