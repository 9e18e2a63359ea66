//! The precautions of a transaction that several messages share.

use std::future::pending;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::call::{Cancel, cancelled};
use super::instance::HandlerInstance;
use super::{Batch, SharingReport};
use crate::api::{Inbox, Store};
use crate::failure::{Condition, Failure};
use crate::transaction::guard::GuardFailure;
use handstamp_flow::{Coordination, StepResult};

/// How many of a handler's first batched calls are each followed by a check. Later batches are checked at their end,
/// which misses a setting that a later message happens to set back.
const CHECKED_CALLS: u32 = 100;

/// A handler's subtransactions are counted once per this many batched messages, and in every batch while it has any.
/// A count costs a round trip, which this keeps below 1% of the calls.
pub(super) const COUNT_INTERVAL: usize = 256;

/// Watches a transaction from its first handler statement to its guard.
pub(super) struct BatchMonitor<'a> {
    pub(super) report: SharingReport,
    coordination: Option<Coordination>,
    messages: usize,
    /// See [`HandlerInstance::uncounted`].
    uncounted: &'a AtomicUsize,
    /// How many subtransactions a batch has whatever its size.
    fixed_subtransactions: u32,
    guard_inspects: bool,
    /// Whether a single message runs without the server's lock timeout.
    is_unobserved: bool,
    pub(super) has_entered: bool,
    /// Counts the handler's checked calls. `None` if it may leave state, as one that takes a whole batch may.
    checked_calls: Option<&'a AtomicU32>,
    /// When to stop calling handlers and commit.
    pub(super) deadline: Option<Instant>,
}

impl<'a> BatchMonitor<'a> {
    pub(super) fn new<DB: Store>(
        batch: &Batch,
        messages: usize,
        handler: &'a HandlerInstance<DB>,
        is_unobserved: bool,
    ) -> Self {
        Self {
            is_unobserved,
            report: SharingReport::default(),
            coordination: batch.coordination,
            messages,
            uncounted: &handler.uncounted,
            fixed_subtransactions: 2 * u32::from(handler.spec.shares_savepoint),
            guard_inspects: false,
            has_entered: false,
            checked_calls: handler.checked_calls.as_ref().filter(|_| messages > 1),
            deadline: None,
        }
    }

    fn is_batch(&self) -> bool {
        self.messages > 1
    }

    /// Prepares the transaction for its first handler statement. Later calls do nothing.
    pub(super) async fn enter<DB: Store>(&mut self, inbox: &mut Inbox<DB>) -> Result<(), Failure> {
        if std::mem::replace(&mut self.has_entered, true) {
            return Ok(());
        }
        if self.coordination == Some(Coordination::Serial) {
            let started = Instant::now();
            inbox.lock_serial_mode().await?;
            self.report.serial_wait = Some(started.elapsed());
        }
        if self.is_batch() {
            let start = inbox.enter_batch().await?;
            (self.report.saw_fallback, self.guard_inspects) = (start.saw_fallback, start.guard_inspects);
            // Only a scheduler can run postponed messages later.
            self.deadline = self.coordination.and(Instant::now().checked_add(start.budget));
        } else if self.is_unobserved {
            inbox.lift_lock_timeout().await?;
        }
        Ok(())
    }

    fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Returns whether [`Self::after_call`] has anything to do.
    pub(super) fn is_check_due(&self) -> bool {
        self.is_overdue()
            || self.checked_calls.is_some_and(|calls| calls.load(Ordering::Relaxed) < CHECKED_CALLS)
    }

    /// Returns the answer to a successful handler call.
    pub(super) async fn after_call<DB: Store>(
        &mut self,
        inbox: &mut Inbox<DB>,
    ) -> Result<StepResult, Failure> {
        let is_overdue = self.is_overdue();
        let is_checked = self.checked_calls.is_some_and(|calls| {
            calls.load(Ordering::Relaxed) < CHECKED_CALLS
                && calls.fetch_add(1, Ordering::Relaxed) < CHECKED_CALLS
        });
        // Outside the claim's transaction, releasing claims could delete another process's keys.
        let is_open = (is_overdue || is_checked) && self.inspect(inbox, false, pending()).await?;
        Ok(if is_overdue && is_open { StepResult::Overdue } else { StepResult::Done })
    }

    /// Inspects a batch after its last call, unless the guard can do all that is due in its own round trip. Returns
    /// whether the guard must look for transaction-scoped state.
    pub(super) async fn before_guard<DB: Store>(
        &mut self,
        inbox: &mut Inbox<DB>,
        can_delegate: bool,
        cancel: Cancel<'_>,
    ) -> Result<bool, Failure> {
        if !(self.is_batch() && self.has_entered) {
            return Ok(false);
        }
        let uncounted = self.uncounted.fetch_add(self.messages, Ordering::Relaxed) + self.messages;
        if can_delegate && self.guard_inspects && uncounted < COUNT_INTERVAL {
            return Ok(self.checked_calls.is_some());
        }
        self.inspect(inbox, true, cancel.map(|()| cancelled())).await?;
        let has_any = self.report.subtransactions.is_some_and(|count| count > 0);
        self.uncounted.store(if has_any { COUNT_INTERVAL } else { 0 }, Ordering::Relaxed);
        Ok(false)
    }

    /// Checks a batch's transaction, and returns whether it is still open. The guard reports one that is not.
    async fn inspect<DB: Store>(
        &mut self,
        inbox: &mut Inbox<DB>,
        is_last: bool,
        cancel: impl Future<Output = Failure>,
    ) -> Result<bool, Failure> {
        if !(self.is_batch() && self.has_entered) {
            return Ok(true);
        }
        let inspection = inbox.inspect_batch(is_last, cancel).await?;
        self.report.subtransactions =
            inspection.subtransactions.map(|count| count.saturating_sub(self.fixed_subtransactions));
        match inspection.changed.filter(|_| self.checked_calls.is_some() && !inspection.ended) {
            Some(state) => Err(inbox.broken(GuardFailure::LeftState(state))),
            None => Ok(!inspection.ended),
        }
    }

    /// Returns the report of a failed batch.
    pub(super) fn failed(&self, failure: &Failure) -> SharingReport {
        // A claim has the normal `lock_timeout`, and exceeds it behind a frozen worker whatever the batch size.
        let is_blocked_claim = !self.has_entered && failure.condition() == Some(Condition::LockTimeout);
        let competes = self.is_batch() || self.coordination == Some(Coordination::Serial);
        SharingReport { conflict: competes && failure.is_conflict() && !is_blocked_claim, ..self.report }
    }
}
