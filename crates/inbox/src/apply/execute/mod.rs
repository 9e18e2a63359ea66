//! The executor: runs a batch in an inbox transaction. [`TransactionMachine`] chooses each step.
//!
//! # Invariants
//!
//! 1. **Keys, the handler's writes and progress commit together.** A crash would otherwise lose or repeat an effect. Checked
//!    by `progress_is_committed_with_the_effect` and `a_failing_handler_leaves_nothing_behind`.
//! 2. **The claim precedes the handler**, so a concurrent delivery waits for the key and is then a duplicate. Checked by
//!    `racing_deliveries_apply_once`.
//! 3. **The guard precedes COMMIT**, because the handler or another worker can invalidate the claim. `transaction/guard.rs`
//!    lists its checks and their tests.
//! 4. **A panic, timeout or cancellation rolls back.** An open transaction would keep its keys locked. Checked by
//!    `a_timeout_rolls_back_and_leaks_no_connection` and `cancelling_stops_the_handler_and_leaves_nothing_behind`.
//! 5. **An unanswered COMMIT has an unknown outcome.** Only the next claim can tell whether it applied. Checked by
//!    `a_lost_commit_response_is_unknown_then_a_duplicate` and `a_lost_commit_request_is_unknown_then_applied`.
//!
//! The tests are in `tests/suites/transaction`. A batch enters at `rerun`, and passes `prepare`, `claim`,
//! `spellings`, `final_answers` and `order`, then `handle` or `parking`, and `finish`.

mod claim;
mod final_answers;
mod finish;
mod handle;
mod next;
mod order;
mod parking;
mod predecessor;
mod prepare;
mod rerun;
mod savepoint;
mod spellings;

use std::time::Duration;

use tokio::time::Instant;

pub(super) use self::rerun::execute_with_reruns;
use self::savepoint::Savepoints;
use super::call::Cancel;
use super::context::{BatchContext, CallPhase};
use super::instance::HandlerInstance;
use super::read::DecodedMessage;
use super::sharing::BatchMonitor;
use super::{BatchDone, BatchFailure, ParkedMessage, Times};
use crate::api::{Inbox, Store};
use crate::failure::{Failure, FailureKind};
use crate::transaction::footprint::Footprint;
use crate::transaction::role::Role;
use handstamp_core::message::Span;
use handstamp_flow::{AbortReason, Step, StepResult, TransactionMachine};

/// Executes the transaction machine's steps and reports their results. `rerun` decides whether to start another machine.
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
struct Executor<'a, DB: Store> {
    context: &'a BatchContext<'a, DB>,
    handler: &'a HandlerInstance<DB>,
    members: Vec<DecodedMessage<'a>>,
    cancel: Cancel<'a>,
    /// Takes the place of `cancel` for a request, and counts only until that holds its key.
    abandoned: Option<Cancel<'a>>,
    phase: &'a mut CallPhase<DB>,
    /// The error of the last failed step.
    failure: Option<Failure>,
    /// The index of the most recently processed message.
    at: usize,
    /// Whether the last step that failed was a handler's.
    in_handler: bool,
    /// The messages parked in the current transaction.
    parked: Vec<ParkedMessage>,
    /// Whether a claim in a predecessor's table has failed.
    has_failed_to_claim: bool,
    /// Whether too many early messages are waiting. Queried at most once per transaction.
    crowded: Option<bool>,
    /// The age of each message's key, if it was already in the inbox.
    ages: Vec<Option<Duration>>,
    times: Times,
    reply: Option<crate::api::request::Reply>,
    footprint: Option<Footprint>,
    /// Whether the inbox's statements switch back to the worker's role.
    restores_role: bool,
    clears_statements: bool,
    savepoints: Savepoints,
    monitor: BatchMonitor<'a>,
}

impl<DB: Store> Executor<'_, DB> {
    /// Runs the machine to completion. Returns `None` if the consumer is not registered.
    async fn run_machine(
        mut self,
        mut machine: TransactionMachine,
    ) -> Result<Option<BatchDone>, BatchFailure> {
        loop {
            match machine.step() {
                Step::Begin(task) => match self.begin(task).await {
                    Ok(inbox) => {
                        machine.advance(StepResult::Done);
                        self.run_transaction(&mut machine, inbox).await;
                    }
                    Err(failure) => machine.advance(self.failed(failure)),
                },
                Step::End(Ok(())) => return Ok(Some(self.into_done(&machine))),
                Step::End(Err(AbortReason::Unregistered)) => return Ok(None),
                Step::End(Err(_)) => {
                    let key = self.members.get(self.at).and_then(|decoded| decoded.key.as_ref());
                    let failure = self.failure.take().unwrap_or_else(out_of_order).with_key(key);
                    let is_postponed =
                        failure.postponed_for().is_some() && self.handler.spec.span != Span::Many;
                    return Err(BatchFailure {
                        at: self.at,
                        sharing: self.monitor.failed(&failure),
                        failure,
                        in_handler: self.in_handler,
                        parked: None,
                        culprit: is_postponed.then_some(self.at).or(machine.culprit()),
                    });
                }
                _ => machine.advance(self.failed(out_of_order())),
            }
        }
    }

    /// Runs the steps from the claim to the end of the transaction. This task ends it even if the handler fails.
    async fn run_transaction(&mut self, machine: &mut TransactionMachine, mut inbox: Inbox<DB>) {
        self.parked.clear();
        self.has_failed_to_claim = false;
        self.crowded = None;
        self.in_handler = false;
        let begun = Instant::now();
        let claimed = self.claim(machine, &mut inbox).await;
        self.times.claim += begun.elapsed();
        let consumer = match claimed {
            Ok(Some(consumer)) => consumer,
            Ok(None) => {
                machine.advance(StepResult::Failed(AbortReason::Unregistered));
                inbox.abandon().await;
                return machine.advance(StepResult::Done);
            }
            Err(failure) => {
                machine.advance(self.failed(failure));
                return machine.advance(self.roll_back(inbox).await);
            }
        };
        loop {
            if let Some(role) = role_for(machine.step()).filter(|_| self.restores_role)
                && let Err(failure) = inbox.use_role(role).await
            {
                machine.advance(self.failed(failure));
            }
            let answer = match machine.step() {
                Step::ReleaseClaims => self.release_claims(machine, consumer, &mut inbox).await,
                step @ (Step::Call(_) | Step::CallTogether | Step::Write) => self
                    .handle(step, machine, &mut inbox)
                    .await
                    .unwrap_or_else(|failure| self.failed(failure)),
                Step::Park(index) => self.park(machine, index, consumer, &mut inbox).await,
                Step::Guard => self.guard(machine, consumer, &mut inbox).await,
                Step::Commit => {
                    let begun = Instant::now();
                    self.reply = inbox.reply.take();
                    let committed = inbox.commit().await;
                    self.times.commit += begun.elapsed();
                    return machine.advance(self.answer(committed));
                }
                Step::RollBack(_) => {
                    let answer = self.roll_back(inbox).await;
                    self.notice_end_of_switch(consumer).await;
                    return machine.advance(answer);
                }
                Step::ParkInDoubt => {
                    drop(inbox);
                    self.park_in_doubt(machine, consumer).await;
                    return machine.advance(StepResult::Done);
                }
                Step::Begin(_) | Step::Claim | Step::End(_) => return,
            };
            machine.advance(answer);
        }
    }

    fn answer(&mut self, result: Result<(), Failure>) -> StepResult {
        match result {
            Ok(()) => StepResult::Done,
            Err(failure) => self.failed(failure),
        }
    }

    fn failed(&mut self, failure: Failure) -> StepResult {
        let abort_reason = AbortReason::from(failure.kind());
        self.failure = Some(failure);
        StepResult::Failed(abort_reason)
    }
}

/// Returns the role that a step runs under. The guard chooses its own, after it has inspected the handler's.
fn role_for(step: Step) -> Option<Role> {
    match step {
        Step::ReleaseClaims | Step::Park(_) => Some(Role::Worker),
        Step::Call(_) | Step::CallTogether | Step::Write | Step::Commit => Some(Role::Handler),
        _ => None,
    }
}

/// The failure for an impossible step from the transaction machine. The batch is rolled back and retried.
fn out_of_order() -> Failure {
    Failure::new(
        FailureKind::Environment,
        "transaction steps ran out of order; this is a bug in handstamp, please report it",
    )
}
