//! Makes one external call under its lease.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::log_failure;
use super::supervisor::end_of_handler;
use crate::api::Store;
use crate::api::effects::Call;
use crate::api::spec::{Input, Target};
use crate::apply::call::{Cancel, cancelled, limited_outside};
use crate::apply::instance::HandlerInstance;
use crate::calls::{self, Lease};
use crate::failure::{CancelCause, Failure, FailureKind, Reason};
use crate::transaction::Connections;
use handstamp_flow::OnUnknown;

/// What follows if `check` finds no earlier call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfNotFound {
    Call,
    /// A call has succeeded, so the provider's lookup lags.
    CheckAgain,
    /// The message has no attempt left.
    Fail,
}

/// An external call, and the lease that makes it exclusive.
pub(super) struct Leased<'a, DB: Store> {
    pub(super) handler: &'a HandlerInstance<DB>,
    pub(super) connections: &'a Connections<DB>,
    pub(super) lease: Lease,
    pub(super) duration: Duration,
    /// A lower bound on when the lease was last acquired or renewed.
    pub(super) since: Instant,
    pub(super) call: Call,
    pub(super) if_not_found: IfNotFound,
    pub(super) is_cancelled: &'a AtomicBool,
}

impl<DB: Store> Leased<'_, DB> {
    /// Calls the handler outside any transaction, unless `check` finds that an earlier call took effect. Returns the
    /// effects recorded by the handler or the check.
    pub(super) async fn make(
        mut self,
        arguments: impl Fn() -> Result<Input, Failure>,
        mut cancel: Cancel<'_>,
    ) -> Result<DB::Effects, Failure> {
        let (code, is_repeat) = (&self.handler.code, self.call.may_have_acted);
        if is_repeat {
            let mut effects = DB::Effects::default();
            DB::set_call(&mut effects, self.call.clone());
            let check = async { code.check(arguments()?, &mut effects).await };
            match self.waiting(check, cancel.as_mut()).await {
                Ok(Some(true)) => return Ok(effects),
                Ok(Some(false)) if self.if_not_found == IfNotFound::CheckAgain => {
                    log_failure(calls::release(self.connections, self.lease, false).await);
                    return Err(Failure::new(
                        FailureKind::Handler,
                        "`check` did not find a call that has succeeded",
                    ));
                }
                Ok(Some(false)) => {
                    self.call.may_have_acted = false;
                    log_failure(calls::clear(self.connections, self.lease).await);
                    if self.if_not_found == IfNotFound::Fail {
                        calls::release(self.connections, self.lease, false).await?;
                        let text = "`check` found that the last call had no effect";
                        return Err(Failure::new(FailureKind::Rejected, text).with_reason(Reason::Failed));
                    }
                    // The check has used the permit, and may have taken long.
                    if let Some(gate) = self.handler.enforced_gate() {
                        log_failure(calls::release(self.connections, self.lease, false).await);
                        return Err(gate.refusal());
                    }
                }
                Ok(None) => {}
                Err(failure) => {
                    // Only the check ran, so this attempt had no external effect.
                    log_failure(calls::release(self.connections, self.lease, false).await);
                    return Err(failure);
                }
            }
        }
        let mut effects = DB::Effects::default();
        DB::set_call(&mut effects, self.call.clone());
        // An interrupted call would need an operator.
        if self.is_cancelled.load(Ordering::Relaxed) {
            log_failure(calls::release(self.connections, self.lease, false).await);
            return Err(cancelled());
        }
        let mut may_have_acted = false;
        let handler = async {
            let arguments = arguments()?;
            // An interrupted call leaves this set.
            may_have_acted = true;
            let result = code.call(arguments, Target::Recording(&mut effects)).await;
            may_have_acted = !result.as_ref().is_err_and(Failure::had_no_effect);
            result
        };
        let Err(mut failure) = self.waiting(handler, cancel).await else { return Ok(effects) };
        if let Some(supervisor) = self.handler.supervisor.get().filter(|_| may_have_acted) {
            let (end, options) = (end_of_handler(&failure), &self.handler.spec.options);
            supervisor.ended(end, is_repeat, Some(&failure));
            failure.needs_lookup = end.needs_lookup(options.on_unknown);
            failure.needs_breaker =
                end.needs_breaker(is_repeat, options.on_unknown, options.failures.park_limit);
        }
        if may_have_acted && self.handler.spec.options.on_unknown == OnUnknown::Check {
            // Let the lease expire first: an immediate check could miss a request that the provider is
            // still processing.
            log_failure(calls::leave_units(self.connections, self.lease).await);
            return Err(failure);
        }
        log_failure(calls::release(self.connections, self.lease, may_have_acted).await);
        // This may have been its last attempt, and a bulk replay must not include it.
        let is_unknown = may_have_acted && self.handler.spec.options.on_unknown == OnUnknown::Park;
        Err(if is_unknown { failure.with_reason(Reason::Unknown) } else { failure })
    }

    /// Runs user code while renewing the lease. Cancels it if the lease is lost.
    async fn waiting<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
        cancel: Cancel<'_>,
    ) -> Result<T, Failure> {
        let is_valid = self.since.elapsed() < self.duration;
        let lost = self.handler.renewals.until_lost(
            self.connections.pool(),
            self.lease,
            self.duration,
            &mut self.since,
        );
        tokio::select! {
            biased;
            // Nothing renews the lease between a check and its call.
            done = limited_outside(&self.handler.spec, work, cancel), if is_valid => done,
            () = lost => Err(Failure::cancelled(
                CancelCause::CallElsewhere,
                "the lease expired before it could be renewed, so another process may be making the external call",
            )),
        }
    }
}
