//! The executor's first steps: BEGIN and the claim.

use futures_util::FutureExt as _;
use tokio::task::unconstrained;
use tokio::time::Instant;

use super::Executor;
use crate::api::{Inbox, Store};
use crate::apply::call::cancelled;
use crate::apply::context::BatchContext;
use crate::db::{ConsumerId, Timed as _};
use crate::failure::{CancelCause, Condition, Failure};
use crate::transaction::claim::{Begin, Opening, Reservation};
use handstamp_flow::{AbortReason, Coordination, Step, StepResult, TransactionMachine, TransactionTask};

impl<DB: Store> Executor<'_, DB> {
    pub(super) async fn begin(&mut self, task: TransactionTask) -> Result<Inbox<DB>, Failure> {
        let BatchContext { connections, consumer, batch, .. } = self.context;
        let signals_fallback =
            (batch.coordination == Some(Coordination::SignalFallback)).then_some(*consumer);
        let for_handler = Begin {
            limit: self.handler.spec.options.timeout,
            isolation: self.handler.spec.options.isolation,
            signals_fallback,
            opening: self.opening(),
        };
        let key = self.members.first().and_then(|decoded| decoded.stored.as_deref());
        let reservation = key.filter(|_| self.handler.chains()).map(|key| Reservation::of(consumer, key));
        let (mut connection, options) = match task {
            TransactionTask::Apply => tokio::select! {
                biased;
                () = self.abandoned.as_mut().unwrap_or(&mut self.cancel) => return Err(cancelled()),
                connection = connections.link(reservation) => (connection?, for_handler),
            },
            TransactionTask::Park => (connections.link(reservation).await?, connections.housekeeping()),
        };
        if self.clears_statements {
            DB::clear_statements(&mut connection).timed::<DB>("discarding prepared statements").await?;
        }
        let started = Instant::now();
        let inbox = Inbox::begin(connection, connections, consumer, batch.attempt, options).await;
        self.times.begin = started.elapsed();
        inbox
    }

    pub(super) fn opening(&self) -> Opening {
        let [decoded] = &self.members[..] else { return Opening::Claim };
        if !self.context.request(&[self.context.claimed(decoded)]).is_single() {
            return Opening::Claim;
        }
        let locks_first = self.abandoned.is_some() || self.context.units.locks.is_exclusive;
        // A handler that batches sizes its batches by the time that BEGIN takes alone.
        if locks_first || self.handler.options().batch_size() > 1 {
            Opening::SingleClaim
        } else {
            Opening::CombinedClaim
        }
    }

    /// Claims the batch's keys. Returns `None` if the consumer is not registered.
    pub(super) async fn claim(
        &mut self,
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> Result<Option<ConsumerId>, Failure> {
        if let Some(abandoned) = &mut self.abandoned
            && let Some(key) = &self.members[0].stored
        {
            crate::apply::requests::lock::<DB>(inbox, self.context.consumer, key).await?;
            // A task that has used up its budget would not see it.
            if unconstrained(abandoned).now_or_never().is_some() {
                return Err(cancelled());
            }
        }
        let units = &self.context.units;
        // A live batch with the same key would hold the unit and wait for the claim.
        let waited = units.locks.is_exclusive && self.lock_units(inbox).await?;
        let claimed: Vec<_> = self.members.iter().map(|decoded| self.context.claimed(decoded)).collect();
        let mut claim = inbox.claim(&self.context.request(&claimed)).await.inspect_err(|failure| {
            self.monitor.report.mispredicted =
                self.context.expects_new && failure.condition() == Some(Condition::UniqueViolation);
            // A cached daily table may have been dropped.
            self.handler.days.forget();
        })?;
        let Some(consumer) = claim.consumer else { return Ok(None) };
        self.check_server(&claim)?;
        self.monitor.report.uses_snapshot |= claim.uses_snapshot;
        let mut others = Vec::new();
        if self.context.has_spellings {
            others = Box::pin(self.check_spellings(consumer, &mut claim, inbox)).await?;
        }
        if !claim.answered.is_empty() || !others.is_empty() {
            Box::pin(self.check_final_answers(consumer, &mut claim, &others, inbox)).await?;
        }
        self.check_waiting(consumer, &mut claim, inbox).await?;
        self.ages = claim.ages;
        self.footprint = self.handler.footprint.start::<DB>(inbox.transaction().connection()).await;
        if self.restores_role {
            inbox.save_role().await?;
        }
        machine.advance(StepResult::Claimed { statuses: claim.found, rows: claim.rows.clone() });
        if let Step::RollBack(abort_reason) = machine.step() {
            self.failure = Some(match machine.first_parked() {
                Some(index) if abort_reason == AbortReason::Unreadable => self.unreadable(machine, index),
                _ if abort_reason == AbortReason::Cancelled => {
                    let gap = (0..self.members.len()).find_map(|index| self.gap(machine, index));
                    gap.map_or_else(cancelled, |gap| Failure::cancelled(CancelCause::Gap, gap.returned()))
                }
                _ => inbox.refused(self.context.batch.partitions(), &claim.rows),
            });
        } else if !claim.has_entered_units && !units.is_empty() {
            self.enter_units(machine, waited, inbox).await?;
        }
        Ok(Some(consumer))
    }

    pub(super) async fn release_claims(
        &mut self,
        machine: &TransactionMachine,
        consumer: ConsumerId,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        let keys = self.members.iter().enumerate().filter(|(index, _)| machine.is_released(*index));
        let keys: Vec<_> = keys.filter_map(|(_, decoded)| decoded.stored.as_deref()).collect();
        self.in_handler = false;
        let released = inbox.release_claims(consumer, self.context.by_day, &keys).await;
        self.answer(released)
    }
}
