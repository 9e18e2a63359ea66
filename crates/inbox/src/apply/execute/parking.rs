//! The executor's steps that park or store a message.

use super::{Executor, out_of_order};
use crate::api::{Inbox, Store};
use crate::apply::cause::{
    Gap, ParkCause, blocked, collision, form_conflict, late, resent, version_conflict,
};
use crate::apply::read::prospect;
use crate::apply::{Origin, ParkedMessage, park};
use crate::calls;
use crate::db::{ConsumerId, executable};
use crate::failure::{Failure, FailureKind, Reason, report};
use crate::waiting::versions;
use handstamp_flow::{Order, Prospect, StepResult, TransactionMachine};

impl<DB: Store> Executor<'_, DB> {
    pub(super) async fn park(
        &mut self,
        machine: &TransactionMachine,
        index: usize,
        consumer: ConsumerId,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        self.at = index;
        if machine.is_stored(index) {
            let Some(run) = machine.stored_run(index) else { return StepResult::Done };
            let stored =
                park::store(inbox.transaction(), self.context, consumer, &mut self.members[run]).await;
            return self.answer(stored);
        }
        let mut park_cause = self.park_cause(machine, index);
        let Some(decoded) = self.members.get(index) else { return self.failed(out_of_order()) };
        let order_key = decoded.order_key.as_ref().map(<[u8; 16]>::as_slice);
        let (rule, mut holds) = (decoded.hold, machine.holds_key(index));
        let sequence = decoded.version.as_ref().filter(|_| machine.is_in_sequence(index));
        let sequence = sequence.map(|version| (&*version.entity, version.number));
        if self.handler.spec.options.lease.is_some() {
            let row = park_cause.letter(self.context, decoded, consumer, order_key, sequence);
            let doubt = calls::doubt_of_new_row::<DB>(inbox.transaction().connection(), &row).await;
            match doubt {
                Ok(Some(error)) => {
                    (park_cause.reason, park_cause.error) = (Reason::Unknown, error);
                    holds = machine.is_blocked(index)
                        || (!machine.is_early(index) && rule.holds(Prospect::Replay));
                }
                Ok(None) => {}
                Err(failure) => return self.failed(failure),
            }
        }
        let order_key = order_key.filter(|_| holds);
        let mut letter = park_cause.letter(self.context, &self.members[index], consumer, order_key, sequence);
        // The caller of `apply` keeps a key's order, and goes on to its next message.
        let is_overtaken = matches!(self.context.batch.origin, Origin::Direct)
            && self.handler.spec.options.order != Order::None
            && self.members[index].message.ordering_key().is_some();
        let prospect = prospect(&self.handler.spec, letter.message, letter.reason, false);
        if rule.awaits_deploy(prospect) && !is_overtaken {
            letter.failed_build = Some(executable::current().await);
        }
        let written = park::write_blocking(inbox.transaction(), &letter).await;
        let ParkCause { reason, error, .. } = park_cause;
        let written = written.map(|letter| self.parked.push(ParkedMessage { reason, error, letter }));
        if written.is_ok() && machine.is_early(index) && self.crowded.is_none() {
            match versions::is_crowded::<DB>(inbox.transaction().connection(), consumer).await {
                Ok(crowded) => self.crowded = Some(crowded),
                Err(failure) => return self.failed(failure),
            }
        }
        self.answer(written)
    }

    /// Returns why a message is being parked.
    fn park_cause(&mut self, machine: &TransactionMachine, index: usize) -> ParkCause {
        if let Some(gap) = self.gap(machine, index) {
            return gap.parked();
        }
        let attempts = self.context.batch.attempt;
        let decoded = self.members.get_mut(index);
        if machine.is_collision(index) {
            return collision(
                &self.handler.spec.key,
                decoded.and_then(|decoded| decoded.key.as_ref()),
                attempts,
            );
        }
        if machine.is_expired(index) {
            return late(decoded.map(|decoded| &decoded.event_time), attempts);
        }
        if machine.is_resent(index) {
            return resent(decoded.and_then(|decoded| decoded.answered_by), attempts);
        }
        if machine.is_blocked(index) {
            let cause = decoded.and_then(|decoded| decoded.park_cause.as_ref());
            return blocked(
                cause.is_some_and(|cause| cause.reason.prospect(false, true) == Prospect::Deploy),
            );
        }
        if let Some(version) = decoded.as_ref().and_then(|decoded| decoded.version.as_ref())
            && let Some(guard) = self.handler.spec.versions
            && machine.is_version_conflict(index)
        {
            return match machine.form_conflict(index) {
                Some(last) => form_conflict(guard.written(version), last, attempts),
                None => version_conflict(guard.written(version), attempts),
            };
        }
        decoded.and_then(|decoded| decoded.park_cause.take()).unwrap_or_else(|| ParkCause {
            reason: Reason::Failed,
            error: "the original error was not recorded".to_owned(),
            attempts,
        })
    }

    /// Returns the sequence gap that a message follows, if any.
    pub(super) fn gap(&self, machine: &TransactionMachine, index: usize) -> Option<Gap<'_>> {
        let (missing, decoded) = (machine.missing_version(index)?, self.members.get(index)?);
        let stated = decoded.version.as_ref()?;
        Some(Gap { stated, missing })
    }

    /// Builds the failure for a message that would be parked if parking were enabled.
    pub(super) fn unreadable(&mut self, machine: &TransactionMachine, index: usize) -> Failure {
        self.at = index;
        let park_cause = self.park_cause(machine, index);
        let kind = match park_cause.reason {
            Reason::Key | Reason::Filter => FailureKind::Key,
            Reason::Decode | Reason::Tombstone => FailureKind::Decode,
            _ => FailureKind::Rejected,
        };
        Failure::new(kind, park_cause.error).with_reason(park_cause.reason)
    }

    /// Keeps a rejection for the message's dead letter.
    pub(super) fn note_rejection(&mut self, failure: &Failure) {
        if failure.kind() == FailureKind::Rejected
            && let Some(decoded) = self.members.get_mut(self.at)
        {
            let (error, attempts) = (report(failure), self.context.batch.attempt);
            decoded.park_cause = Some(ParkCause { reason: Reason::Rejected, error, attempts });
        }
    }

    /// Parks every handled message after a handler ended the transaction. Their effects may or may not be committed.
    pub(super) async fn park_in_doubt(&mut self, machine: &TransactionMachine, consumer: ConsumerId) {
        if self.context.batch.letter().is_some() || self.handler.spec.options.is_request {
            // A replayed message is already a dead letter, and no operator may replay a request.
            return;
        }
        let failure = self.failure.take().unwrap_or_else(out_of_order);
        let attempts = self.context.batch.attempt;
        let park_cause = ParkCause { reason: Reason::TransactionEnded, error: report(&failure), attempts };
        let handled = self.members.iter().enumerate().filter(|(index, _)| machine.is_handled(*index));
        let letters: Vec<_> = handled
            .map(|(_, decoded)| {
                // The message runs again after a restart, so its dead letter must not block others.
                park_cause.letter(self.context, decoded, consumer, None, None)
            })
            .collect();
        self.failure = Some(park::park_in_doubt(self.context.connections, &letters, failure).await);
    }
}
