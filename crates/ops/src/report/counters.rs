//! Counts messages for the console.

use std::time::Duration;

use handstamp_inbox::apply::Disposition;
use handstamp_inbox::failure::FailureKind;
use handstamp_inbox::status::heartbeats::MessageCounts;

/// How often old heartbeats and counts are deleted.
pub(crate) const PRUNE_INTERVAL: Duration = Duration::from_mins(10);

/// How an attempt ended.
pub type Attempt = Result<Disposition, FailureKind>;

pub(super) fn count(counts: &mut MessageCounts, attempt: Attempt) {
    match attempt {
        Ok(Disposition::Applied) => counts.applied += 1,
        Ok(Disposition::Duplicate | Disposition::LateDuplicate) => counts.duplicates += 1,
        Ok(Disposition::Parked) => counts.parked += 1,
        Ok(Disposition::Filtered) => counts.filtered += 1,
        Ok(Disposition::Skipped) => counts.tombstones += 1,
        Ok(_) | Err(FailureKind::Cancelled | FailureKind::Superseded) => {}
        Err(_) => counts.failed += 1,
    }
}
