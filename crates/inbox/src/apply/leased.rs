//! Runs handlers that call an external service (`effect = lease(…)`).
//!
//! The call runs outside any transaction, under a lease that excludes other processes. The inbox transaction then
//! writes the effects that the handler recorded.

use std::pin::pin;
use std::time::Duration;

use sqlx::Pool;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::call::{Cancel, caught, limited};
use super::context::CallPhase;
use super::execute;
use super::instance::HandlerInstance;
use super::read::DecodedMessage;
use super::spec::{Input, Target};
use super::{Disposition, Job, JobDone, JobFailure, Task};
use crate::failure::{Failure, FailureKind, report};
use crate::store::dead_letters::Reason;
use crate::store::effects::Call;
use crate::store::leases::{self, CallLeaseRequest, CallLeaseResult, Lease};
use crate::store::{Connections, Store};
use handstamp_core::message::Message;
use handstamp_flow::{CallDecision, OnUnknown, outage_delay};

/// Runs one message. Returns `None` if the consumer is not registered.
pub(super) async fn run<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    message: &Message,
    job: &Job,
    duration: Duration,
    mut cancel: Cancel<'_>,
) -> Result<Option<JobDone>, JobFailure> {
    let (messages, pool) = ([message], connections.pool());
    let mut phase = CallPhase::Before;
    let first_run = execute::execute(handler, connections, &messages, job, cancel.as_mut(), &mut phase).await;
    // Only a new message needs the call. Any other outcome is final.
    if !matches!(phase, CallPhase::Due) {
        return first_run;
    }
    let DecodedMessage { key: Some(key), stored: Some(stored), each: Some(_), .. } =
        DecodedMessage::of(&handler.spec, message, job)
    else {
        return first_run;
    };
    let arguments = || {
        let extracted = caught(|| (handler.spec.extract)(message, &key));
        extracted.map(Input::One).map_err(|error| Failure::new(FailureKind::Handler, error))
    };
    let idempotency_key = format!("{}:{key}", handler.spec.consumer);
    let request = CallLeaseRequest {
        consumer: handler.spec.consumer,
        key_definition: &handler.key_definition,
        key: &stored,
        idempotency_key: &idempotency_key,
        duration,
        on_unknown: handler.spec.options.on_unknown,
        letter: job.letter(),
    };
    let since = Instant::now();
    let Some(CallLeaseResult { idempotency_key, decision, lease, open }) =
        leases::take(pool, &request).await.map_err(JobFailure::elsewhere)?
    else {
        // Another process applied the message in the meantime.
        return execute::execute(handler, connections, &messages, job, cancel, &mut CallPhase::Before).await;
    };
    let (lease, mut effects) = match (decision, lease) {
        (CallDecision::Skip, Some(lease)) => (lease, DB::Effects::default()),
        (CallDecision::Make, Some(lease)) => {
            let call = Call { idempotency_key, attempt: job.attempt, may_have_acted: open > 0 };
            let leased = Leased { handler, pool, lease, duration, since, call };
            match leased.make(arguments, cancel.as_mut()).await {
                Ok(effects) => (lease, effects),
                Err(failure) if failure.kind() == FailureKind::Rejected && !job.origin.is_broker() => {
                    return park(handler, connections, message, job, &failure).await;
                }
                Err(failure) => return Err(JobFailure::elsewhere(failure.with_key(Some(&key)))),
            }
        }
        (CallDecision::Park, _) => {
            let text = format!(
                "the outcome of an earlier external call is unknown; look up idempotency key `{idempotency_key}` at \
                 the provider, then use `handstamp dlq replay` to call again or `handstamp dlq drop` to discard the \
                 message"
            );
            let failure = Failure::new(FailureKind::Rejected, text).with_reason(Reason::Unknown);
            return park(handler, connections, message, job, &failure).await;
        }
        _ => {
            let text = format!(
                "another process is calling for `{idempotency_key}` or crashed during the call; retrying until its \
                 lease of {duration:?} ends"
            );
            return Err(JobFailure::elsewhere(Failure::new(FailureKind::Cancelled, text)));
        }
    };
    // The external call cannot be undone, so retry only the database transaction.
    let output = DB::take_output(&mut effects);
    let mut phase = CallPhase::Made { lease, effects, output };
    let (mut failures, seed) = (1_u32, uuid::Uuid::now_v7().as_u64_pair().1);
    loop {
        let ended = {
            let execute = execute::execute(handler, connections, &messages, job, cancel.as_mut(), &mut phase);
            let mut since = Instant::now();
            let (mut execute, mut lost) = (pin!(execute), pin!(lost(pool, lease, duration, &mut since)));
            tokio::select! {
                biased;
                ended = &mut execute => ended,
                // The transaction detects the lost lease itself.
                () = &mut lost => execute.await,
            }
        };
        let is_retryable = match &ended {
            Ok(done) => {
                leave(pool, lease, done.as_ref()).await;
                return ended;
            }
            Err(failed) => {
                matches!(failed.failure.kind(), FailureKind::Environment | FailureKind::CommitUnknown)
            }
        };
        let is_cancelled = is_retryable
            && tokio::select! {
                biased;
                () = cancel.as_mut() => true,
                () = sleep(outage_delay(failures, seed).into()) => false,
            };
        if !is_retryable || is_cancelled {
            log_failure(leases::release(pool, lease, true).await);
            return ended;
        }
        failures = failures.saturating_add(1);
    }
}

/// Releases the lease after its message is processed.
async fn leave<DB: Store>(pool: &Pool<DB>, lease: Lease, done: Option<&JobDone>) {
    let mut dispositions = done.iter().flat_map(|done| &done.dispositions);
    // The call is also finished if the message became a duplicate or stale while it ran.
    let applied = dispositions
        .any(|it| matches!(it, Disposition::Applied | Disposition::Duplicate | Disposition::Stale));
    log_failure(if applied {
        leases::finish(pool, lease).await
    } else {
        leases::release(pool, lease, true).await
    });
}

/// Parks a message without calling the handler. A replay fails instead, which leaves its dead letter open.
async fn park<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    message: &Message,
    job: &Job,
    failure: &Failure,
) -> Result<Option<JobDone>, JobFailure> {
    let (reason, error) = (failure.reason().unwrap_or(Reason::Rejected), report(failure));
    if job.letter().is_some() {
        return Err(JobFailure::elsewhere(Failure::new(FailureKind::Rejected, error).with_reason(reason)));
    }
    let job = Job { task: Task::Park { reason, error, attempts: job.attempt }, ..job.clone() };
    let never = pin!(std::future::pending());
    execute::execute(handler, connections, &[message], &job, never, &mut CallPhase::None).await
}

/// Logs a failed lease update. No retry is needed, because the lease expires.
fn log_failure(left: Result<(), Failure>) {
    if let Err(error) = left {
        tracing::debug!(%error, "failed to release a lease; it will expire");
    }
}

/// An external call, and the lease that makes it exclusive.
struct Leased<'a, DB: Store> {
    handler: &'a HandlerInstance<DB>,
    pool: &'a Pool<DB>,
    lease: Lease,
    duration: Duration,
    /// A lower bound on when the lease was last acquired or renewed.
    since: Instant,
    call: Call,
}

impl<DB: Store> Leased<'_, DB> {
    /// Calls the handler outside any transaction, unless `check` finds that an earlier call took effect. Returns the
    /// effects recorded by the handler or the check.
    async fn make(
        mut self,
        arguments: impl Fn() -> Result<Input, Failure>,
        mut cancel: Cancel<'_>,
    ) -> Result<DB::Effects, Failure> {
        let code = &self.handler.code;
        if self.call.may_have_acted {
            let mut effects = DB::Effects::default();
            DB::set_call(&mut effects, self.call.clone());
            let check = async { code.check(arguments()?, &mut effects).await };
            match self.held(check, cancel.as_mut()).await {
                Ok(Some(true)) => return Ok(effects),
                Ok(Some(false)) => {
                    self.call.may_have_acted = false;
                    log_failure(leases::clear(self.pool, self.lease).await);
                }
                Ok(None) => {}
                Err(failure) => {
                    // Only the check ran, so this attempt had no external effect.
                    log_failure(leases::release(self.pool, self.lease, false).await);
                    return Err(failure);
                }
            }
        }
        let mut effects = DB::Effects::default();
        DB::set_call(&mut effects, self.call.clone());
        let mut answered = false;
        let handler = async {
            let result = code.call(arguments()?, Target::Recording(&mut effects)).await;
            answered = true;
            result
        };
        let Err(failure) = self.held(handler, cancel).await else { return Ok(effects) };
        // A returned error means no effect unless it is marked `may_have_acted`. An interrupted call's
        // outcome is unknown.
        let may_have_acted = !answered || failure.may_have_acted();
        if may_have_acted && self.handler.spec.options.on_unknown == OnUnknown::Check {
            // Let the lease expire first: an immediate check could miss a request that the provider is
            // still processing.
            return Err(failure);
        }
        log_failure(leases::release(self.pool, self.lease, may_have_acted).await);
        // This may have been its last attempt, and a bulk replay must not include it.
        let is_unknown = may_have_acted && self.handler.spec.options.on_unknown == OnUnknown::Park;
        Err(if is_unknown { failure.with_reason(Reason::Unknown) } else { failure })
    }

    /// Runs user code while renewing the lease. Cancels it if the lease is lost.
    async fn held<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
        cancel: Cancel<'_>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            done = limited(&self.handler.spec, work, cancel) => done,
            () = lost(self.pool, self.lease, self.duration, &mut self.since) => Err(Failure::new(
                FailureKind::Cancelled,
                "the lease expired before it could be renewed, so another process may be making the external call",
            )),
        }
    }
}

/// Renews a lease, and returns once it is lost. If the database is unreachable, the lease remains valid for `duration`
/// after the last renewal, `since`.
async fn lost<DB: Store>(pool: &Pool<DB>, lease: Lease, duration: Duration, since: &mut Instant) {
    while since.elapsed() < duration {
        let over = *since + duration;
        sleep_until(over.min(Instant::now() + duration / 3)).await;
        let requested_at = Instant::now();
        match timeout_at(over, leases::renew(pool, lease, duration)).await {
            Ok(Ok(true)) => *since = requested_at,
            Ok(Ok(false)) => return,
            Ok(Err(_)) | Err(_) => {}
        }
    }
}
