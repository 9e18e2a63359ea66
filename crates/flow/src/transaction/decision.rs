use crate::{AbortReason, Fingerprint, NextOffset, Offset, Outcome, TransactionTask};

/// The database's result for one message's claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct ClaimStatus {
    /// Whether this transaction inserted the key. Messages that share a key all report the same value.
    pub inserted: bool,
    /// Whether a dead letter exists for the message's position.
    pub parked: bool,
    /// Whether the record was processed out of order, above the progress row's `next`.
    pub ahead: bool,
    /// Whether the event predates the retention cutoff, so its key may have been pruned.
    pub expired: bool,
    /// Whether an earlier message with the same ordering key is still parked.
    pub blocked: bool,
    /// The fingerprint stored with the key, if requested and present.
    pub fingerprint: Option<Fingerprint>,
    /// The entity's last applied version, if requested and present.
    pub version: Option<i64>,
    /// With `newer`, the entity's last applied date if the message has a number, and the reverse.
    pub other_version: Option<i64>,
    /// What became of an earlier copy, if the key is new.
    pub answer: Option<FinalAnswer>,
}

/// How an event ended without being applied. It leaves no key in the inbox, so that a corrected message can apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalAnswer {
    /// It has a dead letter that only an operator can replay.
    Parked,
    /// An operator dropped it, or the message may be a copy. Only an operator can tell whether it is wanted.
    NeedsOperator,
}

/// The inputs to one message's claim decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) keyed: bool,
    /// The claim's result, with `inserted` cleared if an earlier message in the batch took the key.
    pub(crate) status: ClaimStatus,
    pub(crate) row: Option<ClaimedRow>,
    /// Whether its key was applied with another payload.
    pub(crate) collides: bool,
    /// Whether the message must wait behind an earlier parked one.
    pub(crate) blocked: bool,
}

/// A progress row at the time of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimedRow {
    /// The offset below which every record is processed. A reset can lower it.
    pub next: NextOffset,
    /// The highest `next` ever reached.
    pub passed: NextOffset,
    /// Whether the row is missing out-of-order offsets that were committed above `next`.
    pub lost_ahead: bool,
}

/// The position of a message whose progress is tracked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The index of its partition among those of the batch.
    pub part: usize,
    /// Its offset.
    pub offset: Offset,
    /// The progress row's last acknowledged `next`. A lower stored value means that the database lost commits.
    pub acknowledged: NextOffset,
}

/// Why a duplicate arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The record was already processed, and was redelivered.
    Redelivery,
    /// The event was published again in another record. A record that another process is handling concurrently is
    /// indistinguishable from this.
    Republish,
}

/// The classification of a message after its claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClaimDecision {
    /// The message is new and should be applied.
    Fresh,
    /// Its key has been applied.
    Duplicate(Cause),
    /// Its key has been applied with another payload.
    Collision,
    /// Its key is not stored, but its offset was already processed.
    LateDuplicate,
    /// It already has a dead letter, or a copy of it has a final one.
    AlreadyParked,
    /// Its key is not stored, but the event predates the retention cutoff and may have been applied.
    Expired,
    /// It may be a deliberate resend of an event that has a final answer.
    Resent,
    /// It must wait behind a parked message with the same ordering key.
    Blocked,
    /// It is new, but a later version of its entity has been applied.
    Stale,
    /// It is new, but conflicts with an applied version, or precedes the first version of its sequence.
    VersionConflict,
    /// It is new, but earlier versions in its sequence have not been applied.
    Early,
}

/// The outcome of a message that was processed without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Disposition {
    /// The handler ran, and its effects are committed.
    Applied,
    /// Its key was in the inbox already; the handler was not called.
    Duplicate,
    /// Its key was in the inbox already, with another payload, and `on_collision = skip`; the handler was not called.
    Collision,
    /// Its offset was already processed and its key is no longer stored; the handler was not called.
    LateDuplicate,
    /// Its event predates the retention cutoff, and `on_late = skip`; the handler was not called.
    Expired,
    /// It is new, but a later version of its entity has been applied (`newer`, `sequence`); the handler was not called.
    Stale,
    /// It already has a dead letter, or is a copy of a rejected message; the handler was not called.
    AlreadyParked,
    /// It was stored as a dead letter.
    Parked,
    /// It was persisted, and a worker calls the handler later (`mode = stored`).
    Stored,
    /// It has no payload, which the handler or the key needs; the handler was not called.
    Skipped,
    /// It does not match the handler's `when` filter; the handler was not called.
    Filtered,
}

impl Disposition {
    /// Returns the name used in metrics and webhook responses, such as `late_duplicate`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Applied => "applied",
            Self::Duplicate => "duplicate",
            Self::Collision => "collision",
            Self::LateDuplicate => "late_duplicate",
            Self::Expired => "expired",
            Self::Stale => "stale",
            Self::AlreadyParked => "already_parked",
            Self::Parked => "parked",
            Self::Stored => "stored",
            Self::Skipped => "skipped",
            Self::Filtered => "filtered",
        }
    }
}

impl Claim {
    /// Classifies the message.
    ///
    /// The order of the checks matters: a parked message has no key in the inbox, and a processed message's key may
    /// have been pruned.
    ///
    /// # Errors
    /// Fails if the progress row was superseded or has lost acknowledged commits.
    pub(crate) fn evaluate(&self, place: Option<Place>) -> Result<ClaimDecision, AbortReason> {
        let mut late = false;
        if let Some(place) = place {
            let row = self.row.ok_or(AbortReason::Superseded)?;
            if row.next < place.acknowledged {
                return Err(AbortReason::WentBack);
            }
            if row.lost_ahead {
                return Err(AbortReason::WentBack);
            }
            late = self.status.ahead || place.offset.next() <= row.passed;
        }
        Ok(if self.status.parked {
            ClaimDecision::AlreadyParked
        } else if self.keyed && !self.status.inserted {
            // A processed offset is a redelivery, even if another payload has since taken its key.
            match (late, self.collides) {
                (true, _) => ClaimDecision::Duplicate(Cause::Redelivery),
                (false, true) => ClaimDecision::Collision,
                (false, false) => ClaimDecision::Duplicate(Cause::Republish),
            }
        } else if late {
            ClaimDecision::LateDuplicate
        } else if self.status.answer == Some(FinalAnswer::Parked) {
            ClaimDecision::AlreadyParked
        } else if self.status.expired {
            ClaimDecision::Expired
        } else if self.status.answer == Some(FinalAnswer::NeedsOperator) {
            ClaimDecision::Resent
        } else if self.blocked {
            ClaimDecision::Blocked
        } else {
            ClaimDecision::Fresh
        })
    }
}

impl ClaimDecision {
    /// Returns the message's outcome once the transaction for `task` commits.
    pub(crate) fn disposition(self, task: TransactionTask) -> Disposition {
        match (self, task) {
            (Self::Fresh, TransactionTask::Apply) => Disposition::Applied,
            (Self::Fresh, TransactionTask::Park)
            | (Self::Blocked | Self::Resent | Self::VersionConflict | Self::Early, _) => Disposition::Parked,
            (Self::Stale, _) => Disposition::Stale,
            (Self::Duplicate(_), _) => Disposition::Duplicate,
            (Self::Collision, _) => Disposition::Collision,
            (Self::LateDuplicate, _) => Disposition::LateDuplicate,
            (Self::Expired, _) => Disposition::Expired,
            (Self::AlreadyParked, _) => Disposition::AlreadyParked,
        }
    }
}

impl Outcome {
    /// Returns the outcome of a successful batch. The batch wrote the progress row unless it skipped every message.
    #[must_use]
    pub fn of(dispositions: &[Disposition]) -> Self {
        let is_skipped = |disposition| matches!(disposition, Disposition::Skipped | Disposition::Filtered);
        let skipped = dispositions.iter().copied().all(is_skipped);
        if skipped { Self::Skipped } else { Self::Done }
    }
}
