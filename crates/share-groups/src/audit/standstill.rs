//! Notices a partition whose records wait although the group completes none.

use std::time::{Duration, Instant};

use crate::offsets::PartitionOffsets;

/// Longer than a job usually takes, and shorter than the time between two probes.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub(super) struct Standstill {
    /// The group's progress, at most. A record at or before it is not completed.
    pub offset: i64,
    /// When this worker first saw it.
    since: Option<Instant>,
    is_lasting: bool,
    /// Whether it lasted before the source was opened, and the group has delivered nothing since.
    is_inherited: bool,
}

impl Standstill {
    pub fn inherited(offset: i64) -> Self {
        Self { offset, since: None, is_lasting: false, is_inherited: true }
    }

    /// Returns the standstill that continues or begins with these offsets.
    pub fn observe(known: Option<Self>, offsets: &PartitionOffsets, now: Instant) -> Option<Self> {
        let Some((least, most)) = offsets.least_progress().zip(offsets.progress()) else { return known };
        let begun = Self { is_inherited: false, ..Self::inherited(most) };
        let mut standstill = known.filter(|known| least <= known.offset).unwrap_or(begun);
        standstill.offset = standstill.offset.min(most);
        standstill.is_lasting = *standstill.since.get_or_insert(now) + PATIENCE <= now;
        (standstill.offset < offsets.stable_end).then_some(standstill)
    }

    /// Records that the group delivered a record of any partition, so that this one may only be waiting for its share.
    pub fn delivered(&mut self) {
        self.is_inherited &= self.is_lasting;
    }

    pub fn has_lasted(&self) -> bool {
        self.is_lasting || self.is_inherited
    }

    /// Returns whether the broker may deliver nothing more.
    ///
    /// Kafka 4.3 stops when completed records fill its window and it fails to move the start offset past them, as after
    /// an aborted transaction or a leader change. A late write can also leave it reporting a lag that it does not have.
    /// That looks like a slow handler, until the worker reconnects because no worker holds a record.
    pub fn is_suspect(&self, offsets: &PartitionOffsets, max_in_flight: i64) -> bool {
        let is_full = offsets.start.is_some_and(|start| self.offset - start >= max_in_flight);
        self.is_lasting && (is_full || offsets.is_aborted || self.is_inherited)
    }
}
