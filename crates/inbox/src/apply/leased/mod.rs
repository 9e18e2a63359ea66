//! Runs handlers that call an external service (`effect = lease(…)`).
//!
//! The call runs outside any transaction, under a lease that excludes other processes. The inbox transaction then
//! writes the effects that the handler recorded.

mod call;
mod groups;
mod renewals;
mod steps;
mod supervisor;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{maybe_done, select};
use tokio::time::{Instant, sleep};

use self::call::{IfNotFound, Leased};
pub(super) use self::renewals::Renewals;
pub(super) use self::steps::CallGroups;
pub use self::supervisor::{CallSupervisor, DelayedWrite};
use super::call::{Cancel, cancelled, caught};
use super::context::{CallPhase, MadeCall};
use super::instance::HandlerInstance;
use super::read::DecodedMessage;
use super::units::BatchUnits;
use super::{Batch, BatchDone, BatchFailure, BatchRow, Origin, RateGate, Task, rate_gate, slot};
use crate::api::Store;
use crate::api::effects::Call;
use crate::api::spec::Input;
use crate::calls::{self, CallLeaseRequest, CallLeaseResult, CallTerms, Lease};
use crate::failure::{CancelCause, Failure, FailureKind, Reason, report};
use crate::transaction::Connections;
use handstamp_core::key::Key;
use handstamp_core::message::Message;
use handstamp_flow::{CallDecision, Disposition, ShutdownPhase, outage_delay};

/// How long a cancelled batch may still take to record a call that has succeeded.
const WRITE_GRACE: Duration = Duration::from_secs(1);
/// How long a cancelled batch may take in all. Its lease then expires on its own.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(3);

/// A message's result, which is `None` if the consumer is not registered.
type CallResult = Result<Option<BatchDone>, BatchFailure>;

/// Runs one message.
pub(super) async fn run<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    message: &Message,
    batch: &Batch,
    duration: Duration,
    cancel: Cancel<'_>,
) -> CallResult {
    let (cancel, is_cancelled) = (cancel.shared(), &Arc::new(AtomicBool::new(false)));
    let own_cancel = pin!(maybe_done(cancel.clone()));
    let enter = |phase: ShutdownPhase| is_cancelled.store(!phase.allows_new_calls(), Ordering::Relaxed);
    let abandoned = async {
        match handler.supervisor.get() {
            Some(supervisor) => drop(select(supervisor.stopping(), cancel.clone()).await),
            None => cancel.clone().await,
        }
        enter(ShutdownPhase::Draining);
        cancel.await;
        enter(ShutdownPhase::Cancelled);
        sleep(CANCEL_TIMEOUT).await;
    };
    let call_batch = CallBatch { handler, connections, message, batch, duration, is_cancelled };
    tokio::select! {
        biased;
        () = abandoned => Err(BatchFailure::elsewhere(cancelled())),
        result = check_and_call(&call_batch, own_cancel) => result,
    }
}

async fn check_and_call<DB: Store>(call_batch: &CallBatch<'_, DB>, mut cancel: Cancel<'_>) -> CallResult {
    let CallBatch { handler, connections, message, batch, .. } = *call_batch;
    let checked = call_batch.execute(None, cancel.as_mut()).await;
    // Only a new message needs the call. Any other outcome is final.
    if !checked.is_due {
        return checked.ended;
    }
    let DecodedMessage { key: Some(key), stored: Some(stored), each: Some(_), tenant, .. } =
        DecodedMessage::of(&handler.spec, message, batch)
    else {
        return checked.ended;
    };
    match call_batch
        .call(&key, stored, tenant.unwrap_or_default(), cancel.as_mut())
        .await
        .map_err(BatchFailure::elsewhere)?
    {
        CallOutcome::Made { lease, effects, is_repeat } => {
            let result = call_batch.write_effects(&key, lease, effects, cancel).await;
            if let Some(supervisor) = handler.supervisor.get() {
                let failure = result.as_ref().err().map(|failed| &failed.failure);
                supervisor.ended(supervisor::end_of_write(&result), is_repeat, failure);
            }
            match result {
                Err(mut failed)
                    if failed.failure.kind() == FailureKind::Handler
                        && !handler.spec.options.on_unknown.retries_failed_writes() =>
                {
                    if let Origin::Direct = batch.origin {
                        failed.failure = failed.failure.with_reason(Reason::Unknown);
                        return Err(failed);
                    }
                    park(handler, connections, message, batch, &unrecorded(&failed.failure)).await
                }
                result => result,
            }
        }
        CallOutcome::Obsolete => call_batch.execute(None, cancel).await.ended,
        CallOutcome::UnitBusy => Err(BatchFailure::waiting()),
        CallOutcome::Park(failure) => park(handler, connections, message, batch, &failure).await,
    }
}

/// What follows from the attempt to make a message's external call.
enum CallOutcome<E> {
    /// The call took effect, now or earlier, and these effects remain to be written.
    Made {
        lease: Lease,
        effects: E,
        is_repeat: bool,
    },
    /// Another process applied the message, or an operator dropped it, in the meantime.
    Obsolete,
    Park(Failure),
    /// Another message of its unit is being called.
    UnitBusy,
}

/// The batch of a new message that needs an external call.
struct CallBatch<'a, DB: Store> {
    handler: &'a HandlerInstance<DB>,
    connections: &'a Connections<DB>,
    message: &'a Message,
    batch: &'a Batch,
    duration: Duration,
    /// See [`CallLeaseRequest::is_cancelled`].
    is_cancelled: &'a Arc<AtomicBool>,
}

impl<DB: Store> CallBatch<'_, DB> {
    /// Takes the lease, and makes the call if the history of earlier calls allows it.
    async fn call(
        &self,
        key: &Key,
        stored_key: Vec<u8>,
        tenant: Option<Vec<u8>>,
        cancel: Cancel<'_>,
    ) -> Result<CallOutcome<DB::Effects>, Failure> {
        let Self { handler, connections, message, batch, duration, is_cancelled } = *self;
        let arguments = || {
            let extracted = caught(|| (handler.spec.extract)(message, key));
            extracted.map(Input::One).map_err(|error| Failure::new(FailureKind::Handler, error))
        };
        let terms = CallTerms {
            consumer: handler.spec.consumer,
            key_definition: &handler.key_definition,
            duration,
            on_unknown: handler.spec.options.on_unknown,
            rate_limit: handler.enforced_gate().and(handler.spec.options.rate_limit),
        };
        let request = Arc::new(CallLeaseRequest {
            key: stored_key,
            idempotency_key: format!("{}:{key}", handler.spec.consumer),
            row: batch.letter(),
            revision: batch.waiting().and_then(|waiting| waiting.rows.first()?.revision),
            tenant: tenant
                .zip(handler.spec.options.per_tenant.rate_limit)
                .filter(|_| RateGate::is_enforced()),
            units: BatchUnits::of(&handler.spec, batch, &[message]).locks,
            is_cancelled: Arc::clone(is_cancelled),
            ..CallLeaseRequest::default()
        });
        let taken = rate_gate::take_permits(handler.enforced_gate(), || self.begin(&terms, &request)).await;
        batch.waiting().into_iter().flat_map(|waiting| &waiting.rows).for_each(BatchRow::leave_place);
        let Some(CallLeaseResult {
            idempotency_key,
            decision,
            lease,
            open,
            has_succeeded,
            is_requested,
            is_unit_busy,
            since,
            ..
        }) = taken?
        else {
            return if is_cancelled.load(Ordering::Relaxed) {
                Err(cancelled())
            } else {
                Ok(CallOutcome::Obsolete)
            };
        };
        match (decision, lease) {
            _ if is_unit_busy => Ok(CallOutcome::UnitBusy),
            (CallDecision::Skip, Some(lease)) => {
                Ok(CallOutcome::Made { lease, effects: DB::Effects::default(), is_repeat: true })
            }
            (CallDecision::Make, Some(lease)) => {
                let call = Call { idempotency_key, attempt: batch.attempt, may_have_acted: open > 0 };
                let if_not_found = match (is_requested, has_succeeded, batch.is_unknown()) {
                    (false, true, _) => IfNotFound::CheckAgain,
                    (false, false, true) => IfNotFound::Fail,
                    _ => IfNotFound::Call,
                };
                let leased =
                    Leased { handler, connections, lease, duration, since, call, if_not_found, is_cancelled };
                match leased.make(arguments, cancel).await {
                    Ok(effects) => Ok(CallOutcome::Made { lease, effects, is_repeat: open > 0 }),
                    Err(failure) if failure.kind() == FailureKind::Rejected && !batch.origin.is_broker() => {
                        Ok(CallOutcome::Park(failure))
                    }
                    Err(failure) => Err(failure.with_key(Some(key))),
                }
            }
            (CallDecision::Park, _) => Ok(CallOutcome::Park(unknown_outcome(&idempotency_key))),
            _ => Err(call_in_progress(&idempotency_key, duration)),
        }
    }

    /// Commits a call's effects and releases its lease. The call cannot be undone, so only the transaction is retried.
    async fn write_effects(
        &self,
        key: &Key,
        lease: Lease,
        mut effects: DB::Effects,
        cancel: Cancel<'_>,
    ) -> CallResult {
        let mut cancel = pin!(maybe_done(async {
            cancel.await;
            sleep(WRITE_GRACE).await;
        }));
        let connections = self.connections;
        let output = DB::take_output(&mut effects);
        let made = Arc::new(MadeCall { lease, effects, output, span: tracing::Span::current() });
        let (mut failures, seed) = (1_u32, uuid::Uuid::now_v7().as_u64_pair().1);
        let (since, mut delayed) = (Instant::now(), None);
        let mut stale_connections = 0..connections.pool().size();
        loop {
            let result = self.execute_renewing(Arc::clone(&made), cancel.as_mut()).await;
            let failure = match &result {
                Ok(done) => {
                    leave(connections, lease, done.as_ref()).await;
                    return result;
                }
                Err(failed) => &failed.failure,
            };
            // Such a failure clears its connection's cached types, so each connection causes at most one.
            if failure.is_type_mismatch() && stale_connections.next().is_some() {
                continue;
            }
            let is_transient =
                matches!(failure.kind(), FailureKind::Environment | FailureKind::CommitUnknown);
            if is_transient && let Some(supervisor) = self.handler.supervisor.get() {
                let write = DelayedWrite { since, failure: failure.clone().with_key(Some(key)) };
                supervisor.write_delayed(delayed.insert(Arc::new(write)));
            }
            let retries = is_transient
                && tokio::select! {
                    biased;
                    () = cancel.as_mut() => false,
                    () = sleep(outage_delay(failures, seed).into()) => true,
                };
            if !retries {
                log_failure(calls::release_unrecorded(connections, lease).await);
                return result;
            }
            failures = failures.saturating_add(1);
        }
    }

    /// Runs the inbox transaction once, and renews the lease meanwhile.
    async fn execute_renewing(&self, made: Arc<MadeCall<DB>>, cancel: Cancel<'_>) -> CallResult {
        let (Self { handler, connections, duration, .. }, lease) = (self, made.lease);
        let execute = async { self.execute(Some(made), cancel).await.ended };
        let mut since = Instant::now();
        let lost = handler.renewals.until_lost(connections.pool(), lease, *duration, &mut since);
        let (mut execute, mut lost) = (pin!(execute), pin!(lost));
        tokio::select! {
            biased;
            result = &mut execute => result,
            // The transaction detects the lost lease itself.
            () = &mut lost => execute.await,
        }
    }
}

/// Begins the error of an attempt that found an open call, and made none.
pub(super) const UNKNOWN_OUTCOME: &str = "the outcome of an earlier external call is unknown";

fn unknown_outcome(idempotency_key: &str) -> Failure {
    let text = format!(
        "{UNKNOWN_OUTCOME}; look up idempotency key `{idempotency_key}` at \
         the provider, then use `handstamp dlq replay` to call again, or `handstamp dlq drop` with `--acted` or \
         `--not-acted`"
    );
    Failure::new(FailureKind::Rejected, text).with_reason(Reason::Unknown)
}

fn unrecorded(failure: &Failure) -> Failure {
    let text = format!(
        "the external call succeeded, but its statements failed: {failure}; fix that, and replay the message by its ID, \
         which calls again"
    );
    Failure::new(FailureKind::Rejected, text).with_reason(Reason::Unknown)
}

fn call_in_progress(idempotency_key: &str, lease: Duration) -> Failure {
    let text = format!(
        "another process is calling for `{idempotency_key}` or crashed during the call; retrying until its \
         lease of {lease:?} ends"
    );
    Failure::cancelled(CancelCause::CallElsewhere, text)
}

/// Releases the lease after its message is processed.
async fn leave<DB: Store>(connections: &Connections<DB>, lease: Lease, done: Option<&BatchDone>) {
    log_failure(match done.and_then(|done| done.dispositions.first()) {
        // Its transaction has deleted the lease.
        Some(Disposition::Applied) => Ok(()),
        // The call is also finished if the message became a duplicate or stale while it ran.
        Some(Disposition::Duplicate | Disposition::Stale) => calls::finish(connections, lease).await,
        _ => calls::release_unrecorded(connections, lease).await,
    });
}

/// Parks a message without calling the handler. A replay fails instead, which leaves its dead letter open.
async fn park<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    message: &Message,
    batch: &Batch,
    failure: &Failure,
) -> CallResult {
    let (reason, error) = (failure.reason().unwrap_or(Reason::Rejected), report(failure));
    if batch.letter().is_some() {
        return Err(BatchFailure::elsewhere(Failure::new(FailureKind::Rejected, error).with_reason(reason)));
    }
    let batch = Batch { task: Task::Park { reason, error, attempts: batch.attempt }, ..batch.clone() };
    let never = pin!(std::future::pending());
    slot::admit_and_execute(handler, connections, &[message], &batch, never, &mut CallPhase::None).await
}

/// Logs a failed lease update. No retry is needed, because the lease expires.
fn log_failure(left: Result<(), Failure>) {
    if let Err(error) = left {
        tracing::debug!(%error, "failed to release a lease; it will expire");
    }
}
