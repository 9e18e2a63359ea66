//! The three transactions around a call: check its message, begin the call, and write its effects. Each runs for a
//! [group](super::groups), which may be a single call.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};

use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::groups::{Groups, Joined};
use super::{CallBatch, CallResult};
use crate::api::Store;
use crate::api::handler::Options;
use crate::apply::call::Cancel;
use crate::apply::context::{CallPhase, MadeCall};
use crate::apply::{BatchFailure, BatchRow, Origin, Task, Tenure, slot};
use crate::calls::{self, CallLeaseRequest, CallLeaseResult, CallTerms};
use crate::failure::{CancelCause, Failure};
use crate::transaction::Connections;
use handstamp_core::message::Message;
use handstamp_flow::{
    CallGroupSizer, CallStep, Disposition, GroupCandidate, RecordedStatements, outage_delay,
};

/// The groups of one handler's calls.
pub(in crate::apply) struct CallGroups<DB: Store> {
    checks: Groups<Arc<Member<DB>>, TransactionResult>,
    begins: Groups<Arc<CallLeaseRequest>, Option<CallLeaseResult>>,
    writes: Groups<Arc<Member<DB>>, TransactionResult>,
    sizer: Mutex<CallGroupSizer>,
    /// The steps before a call wait here, so that the writes of finished calls get connections first.
    turnstile: Arc<Semaphore>,
    slow_warning: Once,
}

impl<DB: Store> CallGroups<DB> {
    pub(in crate::apply) fn new(options: &Options) -> Self {
        Self {
            checks: Groups::default(),
            begins: Groups::default(),
            writes: Groups::default(),
            sizer: CallGroupSizer::new(options.batch, options.on_unknown).into(),
            turnstile: Arc::new(Semaphore::new(1)),
            slow_warning: Once::new(),
        }
    }

    fn sizer(&self) -> MutexGuard<'_, CallGroupSizer> {
        self.sizer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A message in an inbox transaction.
struct Member<DB: Store> {
    message: Message,
    row: Option<BatchRow>,
    made: Option<Arc<MadeCall<DB>>>,
}

/// How an inbox transaction ended for one message.
pub(super) struct TransactionResult {
    pub(super) ended: CallResult,
    /// Whether it rolled back because the message is new, and its call comes first.
    pub(super) is_due: bool,
}

impl<DB: Store> CallBatch<'_, DB> {
    /// Returns the largest group that this call may lead.
    fn group_limit(&self, step: CallStep) -> usize {
        let waiting = self.batch.waiting();
        let call = GroupCandidate {
            is_leased: waiting.is_some_and(|waiting| matches!(waiting.tenure, Tenure::Leased(_))),
            route: waiting.and_then(|waiting| waiting.rows.first()?.route),
            has_versions: self.handler.spec.versions.is_some(),
            only_applies: matches!(self.batch.task, Task::Apply),
            attempt: self.batch.attempt,
        };
        self.handler.call_groups.sizer().limit(call, step)
    }

    /// Returns the connections for the steps before the call.
    fn starting(&self) -> Connections<DB> {
        self.connections.behind(&self.handler.call_groups.turnstile)
    }

    /// Runs the inbox transaction. It writes the effects of a call that was `made`, and otherwise checks whether one is due.
    pub(super) async fn execute(
        &self,
        made: Option<Arc<MadeCall<DB>>>,
        mut cancel: Cancel<'_>,
    ) -> TransactionResult {
        let CallGroups { checks, writes, .. } = &self.handler.call_groups;
        let (groups, step) = match &made {
            None => (checks, CallStep::Check),
            Some(made) => (writes, CallStep::Write(statements::<DB>(&made.effects))),
        };
        let row = self.batch.waiting().and_then(|waiting| waiting.rows.first().cloned());
        let member = Arc::new(Member { message: self.message.clone(), row, made });
        let mut group = match groups.join(member, self.group_limit(step)).await {
            Joined::Done(executed) => return executed,
            Joined::Leads(group) => group,
        };
        loop {
            let results = self.execute_for(&group.members, cancel.as_mut()).await;
            if let Some(executed) = group.finish(results) {
                return executed;
            }
        }
    }

    async fn execute_for(
        &self,
        members: &[Arc<Member<DB>>],
        cancel: Cancel<'_>,
    ) -> Vec<Option<TransactionResult>> {
        let mut batch = self.batch.clone();
        if let Origin::Waiting(waiting) = &mut batch.origin {
            waiting.rows = members.iter().filter_map(|member| member.row.clone()).collect();
        }

        let messages: Vec<_> = members.iter().map(|member| &member.message).collect();
        let made: Option<_> = members.iter().map(|member| member.made.clone()).collect();
        let connections = if made.is_some() { self.connections } else { &self.starting() };
        let mut phase = made.map_or(CallPhase::Before { due: Vec::new() }, CallPhase::Made);
        let ended =
            slot::admit_and_execute(self.handler, connections, &messages, &batch, cancel, &mut phase).await;

        let is_due = |index| matches!(&phase, CallPhase::Before { due } if due.get(index) == Some(&true));
        let executed = |index, ended| TransactionResult { ended, is_due: is_due(index) };
        match ended {
            ended if members.len() == 1 => vec![Some(executed(0, ended))],
            Ok(Some(done)) => {
                let applied = done.dispositions.iter().filter(|it| **it == Disposition::Applied).count();
                self.handler.call_groups.sizer().wrote(applied, done.sharing.subtransactions);
                (0..).zip(done.split()).map(|(at, done)| Some(executed(at, Ok(Some(done))))).collect()
            }
            Ok(None) => Vec::new(),
            Err(BatchFailure { failure, .. }) => {
                self.log_failed_group(&failure, members.len());
                let failed = |index| executed(index, Err(BatchFailure::elsewhere(failure.clone())));
                (0..members.len()).map(|index| is_due(index).then(|| failed(index))).collect()
            }
        }
    }

    fn log_failed_group(&self, failure: &Failure, calls: usize) {
        let consumer = self.handler.spec.consumer;
        match failure.cancel_cause() {
            Some(CancelCause::CallDue) => {}
            Some(CancelCause::Interrupted) if !self.is_cancelled.load(Ordering::Relaxed) => {
                self.handler.call_groups.slow_warning.call_once(|| {
                    tracing::warn!(
                        consumer,
                        calls,
                        "the statements of these calls were too slow to share a transaction, and run again separately; \
                         if they are usually slow, set a lower `batch`"
                    );
                });
            }
            _ => tracing::debug!(consumer, calls, %failure, "a group of calls failed; each continues alone"),
        }
    }

    /// Requests the call's lease. See [`calls::take`].
    pub(super) async fn begin(
        &self,
        terms: &CallTerms<'_>,
        request: &Arc<CallLeaseRequest>,
    ) -> Result<Option<CallLeaseResult>, Failure> {
        let limit = self.group_limit(CallStep::Begin {
            locks_units: request.units.slots != 0,
            needs_permit: terms.rate_limit.is_some() || request.tenant.is_some(),
        });
        let mut group = match self.handler.call_groups.begins.join(Arc::clone(request), limit).await {
            Joined::Done(result) => return Ok(result),
            Joined::Leads(group) => group,
        };
        loop {
            self.retract(terms, request).await;
            let results = match Box::pin(calls::take(&self.starting(), terms, &group.members)).await {
                Err(failure) if group.is_single() => {
                    drop(group);
                    self.retract(terms, request).await;
                    return Err(failure);
                }
                results => results.unwrap_or_default(),
            };
            if let Some(result) = group.finish(results.into_iter().map(Some)) {
                return Ok(result);
            }
        }
    }

    /// Removes the record of a call that has not started, if it may have one. Otherwise its outcome would count as unknown,
    /// so this outlasts an outage.
    async fn retract(&self, terms: &CallTerms<'_>, request: &CallLeaseRequest) {
        let mut failures = 0;
        while let Err(error) = Box::pin(calls::retract(self.connections, terms, request)).await {
            tracing::debug!(%error, "failed to retract a call that never started; retrying");
            failures += 1;
            sleep(outage_delay(failures, uuid::Uuid::now_v7().as_u64_pair().1).into()).await;
        }
    }
}

fn statements<DB: Store>(effects: &DB::Effects) -> RecordedStatements {
    if !DB::has_statements(effects) {
        RecordedStatements::None
    } else if DB::only_write_rows(effects) {
        RecordedStatements::Plain
    } else {
        RecordedStatements::Other
    }
}
