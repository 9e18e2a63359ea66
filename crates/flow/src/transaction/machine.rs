use std::ops::Range;

use super::version_form::LastVersions;
use crate::{
    AbortReason, BatchEntry, Cause, Claim, ClaimDecision, ClaimStatus, ClaimedRow, Disposition, HoldRule,
    Intent, NextOffset, Offset, Offsets, OutOfOrderOffsets, Place, Prospect, Step, StepResult,
    TransactionTask, Version, Versions, WrittenVersion,
};

/// The most rejections per transaction. `park_limit` is checked only between transactions.
const MAX_REJECTIONS: u32 = 16;

/// The state machine of one batch's transaction: claim all messages, handle them in order, and commit.
///
/// The executor performs [`Self::step`] and reports the result to [`Self::advance`] until the machine ends. A failure
/// rolls back the whole batch, and [`Self::culprit`] names the message to rerun alone.
///
/// After some failures, the executor itself reruns the batch at once with a new machine. Those rules are in
/// `crates/inbox/src/apply/execute/rerun.rs`, which the simulation does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct TransactionMachine {
    step: Step,
    entries: Vec<BatchEntry>,
    /// Whether the handler takes the whole batch in one call.
    together: bool,
    /// Whether the handler records effects instead of executing SQL.
    recorded: bool,
    /// Whether the claim inserts the keys.
    claims: bool,
    /// How many more rejected messages may be parked without a rollback.
    rejections_left: u32,
    /// Whether a message whose key was applied with another payload becomes a dead letter.
    parks_collisions: bool,
    /// Whether an event that predates the retention cutoff becomes a dead letter.
    parks_expired: bool,
    /// Messages whose event time is unreadable, in order. They may be new, so they are never skipped as late.
    undated: Vec<usize>,
    /// Whether messages may become dead letters at all.
    parks: bool,
    /// Whether resends may anyway. No change to the handler could let one run.
    parks_resends: bool,
    /// Each message's rule, and its prospect if its intent is to park it. Without them, every dead letter holds its key.
    holds: Vec<(HoldRule, Prospect)>,
    /// The version rule, if the handler has one.
    versions: Option<Versions>,
    /// Whether a message that follows a sequence gap is parked, rather than returned to the caller.
    keeps_early: bool,
    /// The decision for each message, available after the claim.
    decisions: Vec<ClaimDecision>,
    /// Each early message's index, and the first version that its entity lacks after this batch.
    gaps: Vec<(usize, i64)>,
    /// Each message whose version has another form than its entity's, and the entity's version.
    form_conflicts: Vec<(usize, WrittenVersion)>,
    /// Whether each message's claim is unused and must be released. Set for only one message per key.
    released: Vec<bool>,
    /// The message to continue with after claims are released in the middle of the batch.
    resume_at: Option<usize>,
    culprit: Option<usize>,
    /// The messages that are left for the next batch.
    postponed: Vec<Place>,
    /// The new messages whose ids a predecessor's table has, in order.
    applied_elsewhere: Vec<usize>,
}

impl TransactionMachine {
    /// Creates a machine that calls the handler once per message. A partition's `entries` must be in offset order.
    #[must_use]
    pub fn new(entries: Vec<BatchEntry>) -> Self {
        Self::of(entries, false)
    }

    /// Creates a machine that calls the handler once for the whole batch. A partition's `entries` must be in offset order.
    #[must_use]
    pub fn together(entries: Vec<BatchEntry>) -> Self {
        Self::of(entries, true)
    }

    /// Declares that the handler records effects instead of executing SQL.
    #[must_use]
    pub fn recorded(self) -> Self {
        Self { recorded: true, ..self }
    }

    /// Declares that the keys are only looked up, so there is no claim to release. No message may be applied.
    #[must_use]
    pub fn without_claims(self) -> Self {
        Self { claims: false, ..self }
    }

    /// Skips messages whose key was applied with another payload, instead of parking them.
    #[must_use]
    pub fn skipping_collisions(self) -> Self {
        Self { parks_collisions: false, ..self }
    }

    /// Skips events that predate the retention cutoff, instead of parking them.
    #[must_use]
    pub fn skipping_expired(self) -> Self {
        Self { parks_expired: false, ..self }
    }

    /// Names the messages whose event time is unreadable, in order.
    #[must_use]
    pub fn with_undated(self, undated: Vec<usize>) -> Self {
        Self { undated, ..self }
    }

    /// Rolls back the transaction if a message would otherwise be parked.
    #[must_use]
    pub fn without_parking(self) -> Self {
        Self { parks: false, ..self }
    }

    /// Parks resends of final answers even if parking is disabled.
    #[must_use]
    pub fn parking_resends(self) -> Self {
        Self { parks_resends: true, ..self }
    }

    /// Sets each message's rule, and its prospect if its intent is to park it.
    #[must_use]
    pub fn holding(self, holds: Vec<(HoldRule, Prospect)>) -> Self {
        Self { holds, ..self }
    }

    /// Applies events according to this version rule.
    #[must_use]
    pub fn versioned(self, versions: Versions) -> Self {
        Self { versions: Some(versions), ..self }
    }

    /// Rolls back if a message follows a sequence gap. The caller must keep the message and resubmit it.
    #[must_use]
    pub fn returning_early(self) -> Self {
        Self { keeps_early: false, ..self }
    }

    fn of(entries: Vec<BatchEntry>, together: bool) -> Self {
        let any = |intent| entries.iter().any(|entry| entry.intent == intent);
        let step = match (any(Intent::Apply), any(Intent::Park) || any(Intent::Store)) {
            (true, _) => Step::Begin(TransactionTask::Apply),
            (false, true) => Step::Begin(TransactionTask::Park),
            (false, false) => Step::End(Ok(())),
        };
        Self {
            step,
            entries,
            together,
            recorded: false,
            claims: true,
            rejections_left: MAX_REJECTIONS,
            parks_collisions: true,
            parks_expired: true,
            undated: Vec::new(),
            parks: true,
            parks_resends: false,
            holds: Vec::new(),
            versions: None,
            keeps_early: true,
            decisions: Vec::new(),
            gaps: Vec::new(),
            form_conflicts: Vec::new(),
            released: Vec::new(),
            resume_at: None,
            culprit: None,
            postponed: Vec::new(),
            applied_elsewhere: Vec::new(),
        }
    }

    /// Returns the step to execute.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// Returns the message whose handler call failed, if the failure belongs to one call.
    #[must_use]
    pub fn culprit(&self) -> Option<usize> {
        self.culprit
    }

    /// Returns the lowest offset that this transaction handles or parks in a partition. No other worker may have passed
    /// it.
    #[must_use]
    pub fn ceiling(&self, part: usize) -> Option<Offset> {
        let fresh = (0..self.entries.len()).filter(|&index| self.is_processed(index));
        let mut places = fresh.filter_map(|index| self.entries[index].place);
        places.find(|place| place.part == part).map(|place| place.offset)
    }

    /// Returns the offsets that this transaction applies in a partition.
    #[must_use]
    pub fn applied(&self, part: usize) -> Offsets {
        let mut applied = Offsets::default();
        for (index, entry) in self.entries.iter().enumerate() {
            if let Some(place) = entry.place.filter(|place| place.part == part && self.is_handled(index)) {
                applied.insert(place.offset, place.offset.next());
            }
        }
        applied
    }

    /// Lowers the progress that the batch was to write for a partition, so that it covers no postponed message.
    pub fn exclude_postponed(&self, part: usize, watermark: &mut i64, ahead: &mut OutOfOrderOffsets) {
        if let Some(&Place { offset: Offset(first), .. }) =
            self.postponed.iter().find(|place| place.part == part)
        {
            *watermark = first.min(*watermark);
            ahead.added.remove_from(NextOffset(first));
        }
    }

    /// Returns whether a message is new and goes to the handler. If the handler ends the transaction itself, the
    /// effects of these messages may have been committed.
    #[must_use]
    pub fn is_handled(&self, index: usize) -> bool {
        self.is(index, ClaimDecision::Fresh, Intent::Apply)
    }

    /// Returns whether a message is to be parked because its key was applied with another payload.
    #[must_use]
    pub fn is_collision(&self, index: usize) -> bool {
        self.parks_collisions && self.decisions.get(index) == Some(&ClaimDecision::Collision)
    }

    /// Returns whether a message is to be parked because its event predates the retention cutoff.
    #[must_use]
    pub fn is_expired(&self, index: usize) -> bool {
        self.decisions.get(index) == Some(&ClaimDecision::Expired)
            && (self.parks_expired || self.undated.binary_search(&index).is_ok())
    }

    /// Returns whether a message is to be parked behind an earlier one with the same ordering key.
    #[must_use]
    pub fn is_blocked(&self, index: usize) -> bool {
        self.decisions.get(index) == Some(&ClaimDecision::Blocked)
    }

    /// Returns whether a message is to be parked because it may be a deliberate resend.
    #[must_use]
    pub fn is_resent(&self, index: usize) -> bool {
        self.decisions.get(index) == Some(&ClaimDecision::Resent)
    }

    /// Returns whether a message's dead letter makes the later messages with its ordering key wait.
    #[must_use]
    pub fn holds_key(&self, index: usize) -> bool {
        // An early message must not block the predecessors that it waits for. Stored messages need no block, because
        // workers process them in order.
        if !self.is_parked(index) || self.is_early(index) || self.is_stored(index) || self.is_resent(index) {
            return false;
        }
        let Some(&(rule, prospect)) = self.holds.get(index) else { return true };
        match self.decisions[index] {
            ClaimDecision::Blocked => true,
            ClaimDecision::Collision => false,
            ClaimDecision::Fresh => rule.holds(prospect),
            _ => rule.holds(Prospect::Replay),
        }
    }

    /// Returns whether a message is to be parked because its version was applied with another event, or has another form.
    #[must_use]
    pub fn is_version_conflict(&self, index: usize) -> bool {
        self.decisions.get(index) == Some(&ClaimDecision::VersionConflict)
    }

    /// Returns the entity's last version if it has another form than the message's.
    #[must_use]
    pub fn form_conflict(&self, index: usize) -> Option<WrittenVersion> {
        self.form_conflicts.iter().find(|(conflict, _)| *conflict == index).map(|(_, last)| *last)
    }

    /// Returns whether a message is to be parked because it follows a sequence gap.
    #[must_use]
    pub fn is_early(&self, index: usize) -> bool {
        self.decisions.get(index) == Some(&ClaimDecision::Early)
    }

    /// Returns the first missing version of an early message's entity.
    #[must_use]
    pub fn missing_version(&self, index: usize) -> Option<i64> {
        self.gaps.iter().find(|(early, _)| *early == index).map(|(_, version)| *version)
    }

    /// Returns whether a message is to be persisted for background processing.
    #[must_use]
    pub fn is_stored(&self, index: usize) -> bool {
        self.is(index, ClaimDecision::Fresh, Intent::Store)
    }

    /// Returns the consecutive stored messages that are written together with this one, or `None` if it is not the
    /// first of them.
    #[must_use]
    pub fn stored_run(&self, index: usize) -> Option<Range<usize>> {
        let is_first = index == 0 || !self.is_stored(index - 1);
        let run = (index..self.entries.len()).take_while(|next| self.is_stored(*next));
        is_first.then(|| index..index + run.count())
    }

    /// Returns whether a message belongs to a sequence that still needs its version.
    #[must_use]
    pub fn is_in_sequence(&self, index: usize) -> bool {
        matches!(self.versions, Some(Versions::Sequence { .. }))
            && matches!(
                self.decisions.get(index),
                Some(
                    ClaimDecision::Fresh
                        | ClaimDecision::Early
                        | ClaimDecision::Blocked
                        | ClaimDecision::Expired
                        | ClaimDecision::Collision
                )
            )
    }

    /// Returns the first message that needs parking. With parking disabled, this is the cause of the rollback.
    #[must_use]
    pub fn first_parked(&self) -> Option<usize> {
        (0..self.entries.len())
            .find(|&index| self.is_parked(index) && !(self.parks_resends && self.is_resent(index)))
    }

    /// Counts the messages that count towards `park_limit` after a successful commit.
    ///
    /// Stored, blocked and resent messages never count. Those after a sequence gap count only if too many are waiting
    /// (`crowded`).
    #[must_use]
    pub fn count_towards_park_limit(&self, crowded: bool) -> usize {
        let counts = |index: &usize| {
            let waits = self.is_blocked(*index) || (self.is_early(*index) && !crowded);
            self.is_parked(*index) && !self.is_stored(*index) && !self.is_resent(*index) && !waits
        };
        (0..self.entries.len()).filter(counts).count()
    }

    /// Counts the messages that were not attempted because they are blocked behind a dead letter.
    #[must_use]
    pub fn count_blocked(&self) -> usize {
        (0..self.entries.len()).filter(|index| self.is_blocked(*index)).count()
    }

    /// Returns whether a message's claim must be released.
    #[must_use]
    pub fn is_released(&self, index: usize) -> bool {
        self.released.get(index) == Some(&true)
    }

    /// Returns why a message arrived again, if it is a duplicate.
    #[must_use]
    pub fn cause(&self, index: usize) -> Option<Cause> {
        match self.decisions.get(index)? {
            ClaimDecision::Duplicate(cause) => Some(*cause),
            // A predecessor reads the same records.
            _ => self.is_applied_elsewhere(index).then_some(Cause::Redelivery),
        }
    }

    /// Returns each message's outcome. Valid only after the machine has ended successfully.
    pub fn dispositions(&self) -> impl Iterator<Item = Disposition> {
        self.entries.iter().enumerate().map(|(index, entry)| {
            match (entry.intent.task(), self.decisions.get(index)) {
                _ if self.is_collision(index) || self.is_expired(index) => Disposition::Parked,
                _ if self.is_stored(index) => Disposition::Stored,
                _ if self.is_applied_elsewhere(index) => Disposition::Duplicate,
                (Some(task), Some(decision)) => decision.disposition(task),
                _ if entry.intent == Intent::FilterOut => Disposition::Filtered,
                _ => Disposition::Skipped,
            }
        })
    }

    /// Advances the machine with the result of the current step.
    pub fn advance(&mut self, result: StepResult) {
        self.step = match (self.step, result) {
            (Step::Claim, StepResult::Claimed { statuses, rows }) => self.claimed(&statuses, &rows),
            (Step::Call(index), StepResult::Overdue) => self.postpone_from(index + 1),
            // The result does not match the step, so nothing may be committed.
            (Step::Claim, StepResult::Done) | (_, StepResult::Claimed { .. } | StepResult::Overdue) => {
                self.failed(AbortReason::Environment)
            }
            (_, StepResult::Done) => self.done(),
            (_, StepResult::Failed(abort_reason)) => self.failed(abort_reason),
        };
    }

    /// Records that a predecessor has applied the message of the current [`Step::Call`], which then calls no handler. The message
    /// keeps its key, and is a duplicate.
    pub fn skip_for_predecessor(&mut self) {
        if let Step::Call(index) = self.step {
            self.applied_elsewhere.push(index);
        }
    }

    fn is_applied_elsewhere(&self, index: usize) -> bool {
        self.applied_elsewhere.binary_search(&index).is_ok()
    }

    /// Returns the message whose call directly follows a successful call for this one, if any does.
    #[must_use]
    pub fn call_after(&self, index: usize) -> Option<usize> {
        if let Step::Call(next) = self.next(index + 1) { Some(next) } else { None }
    }

    fn done(&mut self) -> Step {
        match self.step {
            Step::Begin(_) => Step::Claim,
            Step::ReleaseClaims => self.resume_at.map_or_else(|| self.first(), |index| self.next(index)),
            Step::CallTogether => self.next(0),
            Step::Call(index) | Step::Park(index) => self.next(index + 1),
            Step::Write => Step::Guard,
            Step::Guard => Step::Commit,
            Step::Commit => Step::End(Ok(())),
            Step::RollBack(abort_reason) => self.rolled_back(abort_reason),
            Step::ParkInDoubt => Step::End(Err(AbortReason::TransactionEnded)),
            step @ (Step::Claim | Step::End(_)) => step,
        }
    }

    fn claimed(&mut self, statuses: &[ClaimStatus], rows: &[Option<ClaimedRow>]) -> Step {
        if statuses.len() != self.entries.len() {
            return Step::RollBack(AbortReason::Environment);
        }
        self.decisions.clear();
        self.form_conflicts.clear();
        // A new key belongs to the first message that is applied under it.
        let mut taken = vec![None; self.entries.len()];
        // The ordering keys that a message parked in this batch blocks.
        let mut blocked_orders = vec![false; self.entries.len()];
        // The number and the date that each entity reaches within this batch.
        let mut reached = vec![[None; 2]; self.entries.len()];
        for (index, (entry, status)) in self.entries.iter().zip(statuses).enumerate() {
            let holder = entry.key.and_then(|key| taken.get(key).copied().flatten());
            let inserted = status.inserted && is_free(holder);
            let applied = holder.map_or(status.fingerprint, |holder: usize| self.entries[holder].fingerprint);
            let claim = Claim {
                keyed: entry.key.is_some(),
                status: ClaimStatus {
                    inserted,
                    expired: status.expired && matches!(entry.intent, Intent::Apply | Intent::Store),
                    ..*status
                },
                row: entry.place.and_then(|place| *rows.get(place.part)?),
                collides: applied
                    .zip(entry.fingerprint)
                    .is_some_and(|(applied, own)| applied.collides_with(own)),
                blocked: entry.intent.task().is_some()
                    && (status.blocked || entry.order.is_some_and(|order| blocked_orders[order])),
            };
            let decision = match claim.evaluate(entry.place) {
                Ok(decision) => decision,
                Err(abort_reason) => return Step::RollBack(abort_reason),
            };
            let decision = match (decision, entry.intent, entry.version.zip(self.versions)) {
                (ClaimDecision::Fresh, Intent::Apply, Some((Version { entity, written }, versions))) => {
                    advance_version(versions, written, &mut reached[entity], status, self.parks)
                        .unwrap_or_else(|last| {
                            self.form_conflicts.push((index, last));
                            ClaimDecision::VersionConflict
                        })
                }
                _ => decision,
            };
            if let Some(taken) = entry.key.and_then(|key| taken.get_mut(key))
                && keeps_key(decision, entry.intent)
            {
                *taken = Some(index);
            }
            self.decisions.push(decision);
            // Behind a dead letter, each claim says for itself whether it waits. A resend of that dead letter does not.
            if let Some(order) = entry.order.filter(|_| self.holds_key(index) && !status.blocked) {
                blocked_orders[order] = true;
            }
        }
        let gap = |index: usize| {
            let last = reached[self.entries[index].version?.entity][0].or(statuses[index].version);
            Some((index, last.or(self.versions?.start())?.saturating_add(1)))
        };
        self.gaps = (0..self.entries.len()).filter(|index| self.is_early(*index)).filter_map(gap).collect();
        if !self.keeps_early && (0..self.entries.len()).any(|index| self.is_early(index)) {
            return Step::RollBack(AbortReason::Cancelled);
        }
        if !self.parks && self.first_parked().is_some() {
            return Step::RollBack(AbortReason::Unreadable);
        }
        let first = |index: usize| self.entries[index].key == Some(index);
        let unused =
            |index: usize| self.claims && first(index) && statuses[index].inserted && taken[index].is_none();
        self.released = (0..self.entries.len()).map(unused).collect();
        if self.released.contains(&true) { Step::ReleaseClaims } else { self.first() }
    }

    /// Returns the first step after the claim.
    fn first(&self) -> Step {
        if self.together && self.any_handled() { Step::CallTogether } else { self.next(0) }
    }

    fn any_handled(&self) -> bool {
        (0..self.entries.len()).any(|index| self.is_handled(index))
    }

    /// Returns the step for the next message that needs work, starting at index `first`.
    fn next(&self, first: usize) -> Step {
        let remaining = || first..self.entries.len();
        let is_due = |index: &usize| match self.entries[*index].intent {
            Intent::Apply => !self.together && self.is_handled(*index),
            Intent::Park | Intent::Store | Intent::Skip | Intent::FilterOut => false,
        };
        match remaining().find(|index| self.is_parked(*index) || is_due(index)) {
            Some(index) if self.is_parked(index) => Step::Park(index),
            Some(index) => Step::Call(index),
            None if self.recorded && self.any_handled() => Step::Write,
            // Even a batch of duplicates commits: its commit waits for the write-ahead log, which ensures that the
            // transaction that wrote the keys is durable.
            None => Step::Guard,
        }
    }

    /// Returns whether this transaction handles or parks a message.
    fn is_processed(&self, index: usize) -> bool {
        self.is_handled(index) || self.is_parked(index)
    }

    /// Returns whether this transaction persists a message, as a dead letter or for background processing.
    fn is_parked(&self, index: usize) -> bool {
        self.is(index, ClaimDecision::Fresh, Intent::Park)
            || self.is_stored(index)
            || self.is_collision(index)
            || self.is_expired(index)
            || self.is_blocked(index)
            || self.is_resent(index)
            || self.is_version_conflict(index)
            || self.is_early(index)
    }

    fn is(&self, index: usize, decision: ClaimDecision, intent: Intent) -> bool {
        let actual = (self.decisions.get(index), self.entries.get(index));
        matches!(actual, (Some(decided), Some(entry)) if (*decided, entry.intent) == (decision, intent))
    }

    fn failed(&mut self, abort_reason: AbortReason) -> Step {
        if let Step::Call(index) = self.step {
            if abort_reason == AbortReason::Rejected && self.parks_in_place(index) {
                self.rejections_left -= 1;
                let step = self.release_keys(index..index + 1);
                self.reject(index);
                return step;
            }
            self.culprit = Some(index);
        }
        match self.step {
            // Never park after a failed COMMIT, because the message may have been applied.
            Step::Begin(_) | Step::Commit => Step::End(Err(abort_reason)),
            Step::Call(_) | Step::CallTogether | Step::Write | Step::Guard
                if abort_reason == AbortReason::TransactionEnded && self.calls_the_handler() =>
            {
                Step::ParkInDoubt
            }
            Step::Claim
            | Step::ReleaseClaims
            | Step::Call(_)
            | Step::CallTogether
            | Step::Write
            | Step::Park(_)
            | Step::Guard => Step::RollBack(abort_reason),
            Step::RollBack(_) => self.rolled_back(abort_reason),
            Step::ParkInDoubt => Step::End(Err(AbortReason::TransactionEnded)),
            Step::End(end) => Step::End(end),
        }
    }

    /// Returns whether a rejected message can be parked without a rollback: its handler has written nothing, and no
    /// later decision assumed that it would be applied.
    fn parks_in_place(&self, index: usize) -> bool {
        let BatchEntry { key, order, .. } = self.entries[index];
        let order = order.filter(|_| self.holds.is_empty());
        let depends = |later: &BatchEntry| {
            (key.is_some() && later.key == key) || (order.is_some() && later.order == order)
        };
        self.recorded
            && self.rejections_left > 0
            && self.parks
            && self.versions.is_none()
            && !self.entries[index + 1..].iter().any(depends)
    }

    /// Ends the batch before this message, so that the earlier ones commit now.
    fn postpone_from(&mut self, first: usize) -> Step {
        if first >= self.entries.len() {
            return self.next(first);
        }
        let step = self.release_keys(first..self.entries.len());
        self.postponed.splice(..0, self.entries.drain(first..).filter_map(|entry| entry.place));
        self.decisions.truncate(first);
        step
    }

    /// Releases the claims of these messages, then continues with the first of them.
    fn release_keys(&mut self, range: Range<usize>) -> Step {
        self.resume_at = Some(range.start);
        self.released.fill(false);
        for index in range {
            let BatchEntry { key, intent, .. } = self.entries[index];
            self.released[index] = key.is_some() && keeps_key(self.decisions[index], intent);
        }
        Step::ReleaseClaims
    }

    fn calls_the_handler(&self) -> bool {
        self.entries.iter().any(|entry| entry.intent == Intent::Apply)
    }

    fn rolled_back(&mut self, abort_reason: AbortReason) -> Step {
        match (abort_reason, &*self.entries) {
            (AbortReason::Rejected, [BatchEntry { intent: Intent::Apply, .. }]) if self.parks => {
                self.park_rejected()
            }
            _ => Step::End(Err(abort_reason)),
        }
    }

    /// Parks a rejected message in a new transaction, which contains none of the handler's writes.
    fn park_rejected(&mut self) -> Step {
        self.reject(0);
        Step::Begin(TransactionTask::Park)
    }

    fn reject(&mut self, index: usize) {
        self.entries[index].intent = Intent::Park;
        if let Some((_, prospect)) = self.holds.get_mut(index) {
            *prospect = Prospect::Hopeless;
        }
    }
}

/// Classifies a new event by its version, and records that in `reached` if the event is to be applied.
///
/// # Errors
/// Returns the entity's last version if that has another form.
fn advance_version(
    versions: Versions,
    event: WrittenVersion,
    reached: &mut [Option<i64>; 2],
    status: &ClaimStatus,
    can_park: bool,
) -> Result<ClaimDecision, WrittenVersion> {
    let [number, date] = reached;
    let (own, other) = if event.form.is_date() { (date, number) } else { (number, date) };
    let last = LastVersions {
        own: own.or(status.version).map(|number| WrittenVersion { number, ..event }),
        other: other
            .or(status.other_version)
            .map(|number| WrittenVersion { form: event.other_form(), number }),
    };
    let as_numbers = versions.evaluate(event.number, last.own.map(|own| own.number));
    let decision = last.check(event, as_numbers, can_park)?;
    if decision == ClaimDecision::Fresh {
        *own = Some(event.number);
    }
    Ok(decision)
}

/// Returns whether a message's key stays in the inbox.
///
/// A stale message keeps its key, so it is not evaluated again. A late duplicate does not: the topic may have been
/// recreated while this worker ran, and after the ensuing reset the message would wrongly appear applied.
fn keeps_key(decision: ClaimDecision, intent: Intent) -> bool {
    matches!((decision, intent), (ClaimDecision::Fresh | ClaimDecision::Stale, Intent::Apply))
}

/// Returns whether no earlier message in the batch has taken the key.
fn is_free(holder: Option<usize>) -> bool {
    holder.is_none()
}
