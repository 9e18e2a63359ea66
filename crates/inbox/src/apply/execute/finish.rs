//! The executor's last steps: the guard, or a rollback.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::savepoint::Savepoints;
use super::{Executor, out_of_order};
use crate::api::{Inbox, Store};
use crate::apply::call::cancelled;
use crate::apply::context::CallPhase;
use crate::apply::learned::CHANGES_ROLE;
use crate::apply::read::DecodedMessage;
use crate::apply::{BatchDone, Duplicate, UnusableValue, WaitingOrigin};
use crate::compact::CollectTree as _;
use crate::db::{ConsumerId, Syntax};
use crate::failure::{Condition, Failure, FailureKind, Reason};
use crate::transaction::guard::{Guard, GuardedPartition};
use crate::transaction::role::Role;
use crate::waiting::transitions;
use crate::waiting::versions::Reached;
use handstamp_core::key::KeySource;
use handstamp_core::version::VersionGuard;
use handstamp_flow::{Disposition, StepResult, TransactionMachine};

impl<DB: Store> Executor<'_, DB> {
    pub(super) async fn guard(
        &mut self,
        machine: &TransactionMachine,
        consumer: ConsumerId,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        // Recording a footprint leaves savepoints of its own.
        if self.savepoints == Savepoints::Refused && self.monitor.has_entered && self.footprint.is_none() {
            DB::refuse_savepoints(inbox.transaction().parts().1);
        }
        let partitions = self.guarded_partitions(machine);
        // The guard runs under the worker's role, so it cannot see whether the handler has changed its own.
        let can_delegate = !partitions.is_empty() && !self.restores_role;
        let checks_state = match self.monitor.before_guard(inbox, can_delegate, self.cancel.as_mut()).await {
            Ok(checks_state) => checks_state,
            Err(failure) => {
                // Deferred triggers count as the handler's work.
                self.in_handler = failure.kind() == FailureKind::Cancelled;
                return self.failed(failure);
            }
        };
        if self.members.len() > 1 && self.handler.leaves_savepoints.load(Ordering::Relaxed) {
            // Each call has a savepoint, which PostgreSQL 15 cannot count.
            let counted = &mut self.monitor.report.subtransactions;
            *counted = counted.or(u32::try_from(self.members.len()).ok());
        }
        if let Some(footprint) = self.footprint.take().filter(|_| self.monitor.has_entered) {
            self.handler.footprint.finish::<DB>(inbox.transaction().connection(), footprint).await;
        }
        if let Err(failure) = inbox.use_role(Role::Worker).await {
            return self.failed(failure);
        }
        // The guard tells why a transaction is aborted.
        let is_reported = |failure: &Failure| failure.condition() != Some(Condition::TransactionAborted);
        if let Some(VersionGuard { versions, .. }) = self.handler.spec.versions
            && let Err(failure) = inbox.raise_versions(consumer, versions, self.reached(machine)).await
            && is_reported(&failure)
        {
            return self.failed(failure);
        }
        let applied = self.members.iter().enumerate().filter(|(index, _)| machine.is_handled(*index));
        let resent: Vec<_> = applied.filter_map(|(_, decoded)| decoded.resends).collect();
        let waiting = self.context.batch.waiting();
        let closing = waiting.map(|waiting| waiting.closing(machine.dispositions()));
        let is_last = waiting.is_none_or(WaitingOrigin::closes_at_once) && resent.is_empty();
        let may_commit = match DB::SYNTAX {
            // Returning the connection to its pool would then cost more than this saves.
            Syntax::Postgres => !partitions.is_empty() || (is_last && inbox.transaction().is_cached()),
            Syntax::Sqlite => false,
        };
        if may_commit
            && !resent.is_empty()
            && let Err(failure) =
                Box::pin(transitions::schedule_resent::<DB>(inbox.transaction().connection(), &resent, true))
                    .await
            && is_reported(&failure)
        {
            return self.failed(failure);
        }
        let next_batch = self.next_batch().filter(|_| may_commit);
        let next = next_batch.as_ref().and_then(|(message, batch)| self.reserve(message, batch, inbox));
        let claimed = next.as_ref().map(|(context, decoded)| [context.claimed(decoded)]);
        let next =
            next.as_ref().zip(claimed.as_ref()).map(|((context, _), claimed)| context.request(claimed));
        let begun = Instant::now();
        let guard = Guard {
            consumer,
            partitions: &partitions,
            checks_state,
            closing: closing.as_ref(),
            may_commit,
            next: next.as_ref(),
        };
        let mut guarded = inbox.guard(&guard).await;
        self.times.commit += begun.elapsed();
        if self.context.batch.next.strong_count() == 0 {
            inbox.transaction().cancel_reservation();
        }
        if let (Ok(()), Some((waiting, closing)), false) =
            (&guarded, waiting.zip(closing.as_ref()), may_commit)
        {
            let was_made = matches!(self.phase, CallPhase::Made(_));
            guarded = waiting.close::<DB>(inbox.transaction().connection(), closing, was_made).await;
        }
        if guarded.is_ok() && !may_commit && !resent.is_empty() {
            guarded = Box::pin(transitions::schedule_resent::<DB>(
                inbox.transaction().connection(),
                &resent,
                false,
            ))
            .await;
        }
        self.answer(guarded)
    }

    /// Returns the progress to write, in partition order, so that transactions cannot deadlock over the rows.
    fn guarded_partitions(&self, machine: &TransactionMachine) -> Vec<GuardedPartition> {
        let partitions =
            self.context.batch.partitions().iter().cloned().enumerate().map(|(part, mut tracking)| {
                machine.exclude_postponed(part, &mut tracking.watermark, &mut tracking.ahead);
                let ceiling = machine.ceiling(part).map_or(i64::MAX, |offset| offset.0);
                GuardedPartition { tracking, ceiling, applied: machine.applied(part) }
            });
        let mut partitions: Vec<_> = partitions.collect();
        partitions.sort_by_key(|guarded| guarded.tracking.partition.partition);
        partitions
    }

    /// Returns the version that each entity reaches in this batch.
    fn reached(&self, machine: &TransactionMachine) -> Reached {
        let applied = self.members.iter().enumerate().filter(|(index, _)| machine.is_handled(*index));
        let versions = applied.filter_map(|(_, decoded)| decoded.version.as_ref());
        // Versions were checked in batch order, so an entity's last version is its highest.
        versions.map(|version| (version.entity.clone(), version.number)).collect_map()
    }

    pub(super) async fn roll_back(&mut self, inbox: Inbox<DB>) -> StepResult {
        let failure = self.failure.take().unwrap_or_else(out_of_order);
        let is_ours = self.monitor.has_entered && !self.in_handler;
        let was_denied =
            inbox.was_denied || (is_ours && failure.condition() == Some(Condition::InsufficientPrivilege));
        let failure = inbox.rollback(failure).await;
        // A worker that may not run the check assumes the worst.
        let may_have_savepoint =
            failure.condition() == Some(Condition::ActiveTransaction) || (was_denied && self.restores_role);
        if is_ours && self.savepoints == Savepoints::Refused && may_have_savepoint {
            self.handler.leaves_savepoints.store(true, Ordering::Relaxed);
            self.monitor.report.needs_precaution = true;
            return self.failed(cancelled());
        }
        if was_denied && !self.restores_role {
            CHANGES_ROLE.insert(self.handler.spec.type_id);
            self.monitor.report.needs_precaution = true;
            return self.failed(cancelled());
        }
        self.note_rejection(&failure);
        self.failed(failure)
    }

    /// Builds the result of a successful batch.
    pub(super) fn into_done(self, machine: &TransactionMachine) -> BatchDone {
        let dispositions = machine.dispositions().collect::<Vec<_>>();
        let Self { handler, members, parked, crowded, ages, times, monitor, reply, .. } = self;
        // Postponed messages have no disposition. The batch that processes them counts them.
        let processed = &members[..dispositions.len()];
        let keys = processed.iter().filter_map(|decoded| decoded.key.as_ref());
        let mixed =
            (0..processed.len()).filter_map(|index| machine.form_conflict(index)).map(|_| UnusableValue {
                option: "newer",
                problem: "an entity's versions arrive in different forms; such events are parked".to_owned(),
            });
        let unusable = processed.iter().filter_map(DecodedMessage::unusable).chain(mixed);
        let duplicates =
            (0..).zip(ages).filter_map(|(index, age)| Some(Duplicate { cause: machine.cause(index)?, age }));
        let has_schedule = handler.spec.options.failures.retry_schedule().is_some();
        let in_doubt = parked.iter().filter(|parked| parked.reason == Reason::Unknown).count();
        let copies =
            processed.iter().zip(&dispositions).enumerate().filter_map(|(index, (decoded, outcome))| {
                Some((index, decoded.answered_by.filter(|_| *outcome == Disposition::AlreadyParked)?))
            });
        BatchDone {
            copies: copies.collect(),
            dispositions,
            scheduled: parked.iter().filter(|parked| has_schedule && parked.reason == Reason::Failed).count(),
            // The call behind an `unknown` dead letter has been counted.
            given_up: machine.count_towards_park_limit(crowded == Some(true)).saturating_sub(in_doubt),
            parked,
            blocked: machine.count_blocked(),
            duplicates: duplicates.collect(),
            quoted: keys
                .filter(|key| key.is_quoted() && !matches!(handler.spec.key, KeySource::CloudEvents))
                .count(),
            unusable: unusable.collect(),
            times,
            reply,
            sharing: monitor.report,
            keys: members.into_iter().map(|decoded| decoded.key).collect(),
        }
    }
}
