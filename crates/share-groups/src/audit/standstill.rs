//! Notices a partition whose records wait although the group completes none.

use std::time::{Duration, Instant};

use crate::offsets::PartitionOffsets;

/// How long a standstill must last to count: longer than a usual batch, and shorter than the time between two probes.
const MIN_DURATION: Duration = Duration::from_secs(5);

/// A period in which a partition has waiting records and the group completes none of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standstill {
    /// An upper bound on the offset of the first record that the group has not completed.
    pub offset: i64,
    /// When this worker first saw it.
    since: Option<Instant>,
    /// Whether this worker has itself seen it last for [`MIN_DURATION`].
    is_confirmed: bool,
    /// Whether it was confirmed before the source was opened, and the group has delivered nothing since.
    is_inherited: bool,
}

impl Standstill {
    /// Restores a standstill that was confirmed before the source was opened.
    pub fn inherited(offset: i64) -> Self {
        Self { offset, since: None, is_confirmed: false, is_inherited: true }
    }

    /// Returns the standstill that continues or begins with these offsets.
    pub fn observe(known: Option<Self>, offsets: &PartitionOffsets, now: Instant) -> Option<Self> {
        let Some((least, most)) = offsets.least_progress().zip(offsets.progress()) else { return known };
        let mut standstill = match known {
            // Only the lower bound can prove that the group has advanced.
            Some(known) if least <= known.offset => known,
            _ => Self { offset: most, since: None, is_confirmed: false, is_inherited: false },
        };
        standstill.offset = standstill.offset.min(most);
        standstill.is_confirmed = *standstill.since.get_or_insert(now) + MIN_DURATION <= now;
        (standstill.offset < offsets.stable_end).then_some(standstill)
    }

    /// Records that the group delivered a record of any partition, so that this one may only be waiting for its share.
    pub fn delivered(&mut self) {
        if !self.is_confirmed {
            self.is_inherited = false;
        }
    }

    /// Returns whether it was confirmed, before or after the source was opened.
    pub fn has_lasted(&self) -> bool {
        self.is_confirmed || self.is_inherited
    }

    /// Returns whether the broker may deliver nothing more.
    ///
    /// Kafka 4.3 stops when completed records fill its window and it fails to move the start offset past them, as after
    /// an aborted transaction or a leader change. A late write can also leave it reporting a lag that it does not have.
    /// That looks like a slow handler, until the worker reconnects because no worker holds a record.
    pub fn is_suspect(&self, offsets: &PartitionOffsets, max_in_flight: i64) -> bool {
        let is_full = offsets.start.is_some_and(|start| self.offset - start >= max_in_flight);
        self.is_confirmed && (is_full || offsets.is_aborted || self.is_inherited)
    }
}
