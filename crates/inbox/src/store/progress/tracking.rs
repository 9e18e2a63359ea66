use std::sync::Arc;

use handstamp_core::partition::TrackedPartition;
use handstamp_flow::OutOfOrderOffsets;
use handstamp_flow::truncation::Anchor;

/// The progress that a transaction writes for its partition.
#[derive(Clone, Debug)]
pub struct Tracking {
    /// The partition, as it was assigned.
    pub partition: Arc<TrackedPartition>,
    /// The offset below which every record is processed once this transaction commits.
    pub watermark: i64,
    /// The highest `next` whose COMMIT was acknowledged since the assignment.
    pub acknowledged: i64,
    /// The offsets processed out of order. Empty if only one transaction writes at a time.
    pub ahead: OutOfOrderOffsets,
    /// The newest record fetched. The row keeps the later of this and its own.
    pub anchor: Option<Anchor>,
}
