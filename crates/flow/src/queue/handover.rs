//! Decides when a worker without a database closes its source, so that another worker can take over.
//!
//! The worker cannot tell whether the others have a database. If none has, each in turn receives what the last one
//! returned, so a handover must stop well before the delivery limit. A closed source stays closed until a write succeeds.

use super::scheduler::{QueueScheduler, Request, SourceState};
use crate::Millis;

/// Outlasts a database restart, which would otherwise cost every in-flight message a delivery.
const RELEASE_AFTER: Millis = Millis(10_000);
/// One for the next worker, one for when its longest hold ends, and one for a restart during the rescue.
const RESERVED_DELIVERIES: u32 = 3;

impl QueueScheduler {
    pub(super) fn should_hand_over(&self, outage_since: Millis) -> bool {
        let is_due = outage_since + RELEASE_AFTER <= self.now;
        match self.limits.deliveries {
            // The client would keep prefetching, and use up deliveries of messages that no deadline here covers.
            Some(_) if self.backlog.entries.is_empty() => true,
            Some(limit) if !self.limits.closes_for_free => is_due && self.has_spare_deliveries(limit),
            _ => is_due,
        }
    }

    /// A worker that keeps its messages must not also take those that others return at the end of their holds.
    pub(super) fn should_pause(&self) -> bool {
        self.source == SourceState::Open && self.limits.prefetch.is_some() && self.limits.deliveries.is_some()
    }

    fn has_spare_deliveries(&self, limit: u32) -> bool {
        // Closing also returns what the client has prefetched or is receiving, whose delivery counts are unknown.
        let knows_all = self.limits.prefetch.is_none() && self.receive != Request::Pending;
        let most = (limit / 2).min(limit.saturating_sub(RESERVED_DELIVERIES));
        knows_all
            && self.backlog.entries.values().all(|entry| entry.deliveries.is_some_and(|count| count <= most))
    }
}
