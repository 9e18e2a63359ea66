use std::sync::Arc;

use handstamp_core::partition::TrackedPartition;
use handstamp_flow::truncation::{Anchor, RecordId};
use handstamp_flow::{NextOffset, Offset, Offsets, OutOfOrderOffsets};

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

/// Encodes an anchor so that a later one compares greater.
pub(crate) fn encode_anchor(Anchor { end, record }: Anchor) -> Vec<u8> {
    [
        &end.to_be_bytes()[..],
        &record.offset.to_be_bytes(),
        &record.leader_epoch.to_be_bytes(),
        &record.digest.to_be_bytes(),
    ]
    .concat()
}

pub(crate) fn decode_anchor(bytes: Option<&[u8]>) -> Option<Anchor> {
    use bytes::Buf as _;
    let mut bytes = bytes?;
    let (end, offset) = (bytes.try_get_i64().ok()?, bytes.try_get_i64().ok()?);
    let (leader_epoch, digest) = (bytes.try_get_i32().ok()?, bytes.try_get_u64().ok()?);
    Some(Anchor { end, record: RecordId { offset, leader_epoch, digest } })
}

/// Formats offsets as a PostgreSQL `int8multirange`, such as `{[0,5),[7,9)}`.
pub(crate) fn multirange(offsets: &Offsets) -> String {
    let spans = offsets.ranges().map(|(first, end)| format!("[{first},{end})"));
    format!("{{{}}}", spans.collect::<Vec<_>>().join(","))
}

pub(crate) fn offsets(multirange: &str) -> sqlx::Result<Offsets> {
    let mut offsets = Offsets::default();
    for span in multirange.trim_matches(['{', '}']).split_terminator(')') {
        let ends = span.trim_start_matches([',', '[']).split_once(',');
        let ends = ends.and_then(|(first, end)| Some((first.parse().ok()?, end.parse().ok()?)));
        let unreadable =
            || sqlx::Error::Decode(format!("`{multirange}` is not a valid set of offsets").into());
        let (first, end) = ends.ok_or_else(unreadable)?;
        offsets.insert(Offset(first), NextOffset(end));
    }
    Ok(offsets)
}
