//! The precautions of a transaction that several messages share.

use std::any::TypeId;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::time::Instant;

use super::learned::UNOBSERVED;
use super::{Job, SharingReport};
use crate::failure::{Failure, FailureKind};
use crate::store::{Inbox, Store};
use handstamp_flow::{Coordination, StepResult};

/// How many of a handler's first batched calls are each followed by a check. Later batches are checked at their end,
/// which misses a setting that a later message happens to set back.
const CHECKED_CALLS: u32 = 100;

/// Watches a transaction from its first handler statement to its guard.
pub(super) struct BatchMonitor<'a> {
    pub(super) report: SharingReport,
    coordination: Option<Coordination>,
    is_batch: bool,
    pub(super) has_entered: bool,
    /// Counts the handler's checked calls. `None` if it may leave state, as one that takes a whole batch may.
    checked_calls: Option<&'a AtomicU32>,
    /// When to stop calling handlers and commit.
    deadline: Option<Instant>,
}

impl<'a> BatchMonitor<'a> {
    pub(super) fn new(job: &Job, messages: usize, checked_calls: Option<&'a AtomicU32>) -> Self {
        Self {
            report: SharingReport::default(),
            coordination: job.coordination,
            is_batch: messages > 1,
            has_entered: false,
            checked_calls: checked_calls.filter(|_| messages > 1),
            deadline: None,
        }
    }

    /// Prepares the transaction for its first handler statement. Later calls do nothing.
    pub(super) async fn enter<DB: Store>(
        &mut self,
        inbox: &mut Inbox<DB>,
        handler: TypeId,
    ) -> Result<(), Failure> {
        if std::mem::replace(&mut self.has_entered, true) {
            return Ok(());
        }
        if self.coordination == Some(Coordination::TakeTurn) {
            let started = Instant::now();
            inbox.take_turn().await?;
            self.report.turn_wait = Some(started.elapsed());
        }
        if self.is_batch {
            let budget = inbox.enter_batch().await?;
            // Only a scheduler can run postponed messages later.
            self.deadline = self.coordination.and(Instant::now().checked_add(budget));
        } else if UNOBSERVED.contains(handler) {
            inbox.lift_lock_timeout().await?;
        }
        Ok(())
    }

    /// Returns the answer to a successful handler call.
    pub(super) async fn after_call<DB: Store>(
        &mut self,
        inbox: &mut Inbox<DB>,
    ) -> Result<StepResult, Failure> {
        let is_overdue = self.deadline.is_some_and(|deadline| deadline <= Instant::now());
        let is_checked = self.checked_calls.is_some_and(|calls| {
            calls.load(Ordering::Relaxed) < CHECKED_CALLS
                && calls.fetch_add(1, Ordering::Relaxed) < CHECKED_CALLS
        });
        // Outside the claim's transaction, releasing claims could delete another process's keys.
        let is_open = (is_overdue || is_checked) && self.inspect(inbox, false).await?;
        Ok(if is_overdue && is_open { StepResult::Overdue } else { StepResult::Done })
    }

    /// Checks a batch's transaction, and returns whether it is still open. The guard reports one that is not.
    pub(super) async fn inspect<DB: Store>(
        &mut self,
        inbox: &mut Inbox<DB>,
        is_last: bool,
    ) -> Result<bool, Failure> {
        if !(self.is_batch && self.has_entered) {
            return Ok(true);
        }
        let inspection = inbox.inspect_batch(is_last).await?;
        self.report.subtransactions = inspection.subtransactions;
        self.report.saw_fallback = inspection.saw_fallback;
        self.report.left_state =
            inspection.changed.filter(|_| self.checked_calls.is_some() && !inspection.ended);
        match self.report.left_state {
            Some(state) => {
                Err(Failure::new(FailureKind::Cancelled, format!("the handler changed {state} in a batch")))
            }
            None => Ok(!inspection.ended),
        }
    }

    /// Returns the report of a failed job.
    pub(super) fn failed(&self, failure: &Failure) -> SharingReport {
        // A claim has the normal `lock_timeout`, and exceeds it behind a frozen worker whatever the batch size.
        let is_blocked_claim = !self.has_entered && failure.sqlstate().as_deref() == Some("55P03");
        let competes = self.is_batch || self.coordination == Some(Coordination::TakeTurn);
        SharingReport { conflict: competes && failure.is_conflict() && !is_blocked_claim, ..self.report }
    }
}
