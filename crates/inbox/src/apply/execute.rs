mod order;
mod savepoint;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task::unconstrained;
use tokio::time::Instant;

use self::savepoint::Savepoints;
use super::call::{Cancel, HandlerStep, Work, cancelled};
use super::cause::{Gap, ParkCause, blocked, collision, form_conflict, late, version_conflict};
use super::context::{BatchContext, CallPhase};
use super::instance::HandlerInstance;
use super::learned::{CHANGES_ROLE, UNOBSERVED};
use super::read::{DecodedMessage, OrderDigest};
use super::sharing::BatchMonitor;
use super::spec::Input;
use super::units::BatchUnits;
use super::{Duplicate, HandlerSpec, Job, JobDone, JobFailure, Origin, ParkedMessage, Times, UnusableValue};
use super::{park, rescued};
use crate::failure::{CancelCause, Condition, Failure, FailureKind, report};
use crate::handler::{OnCollision, OnLate};
use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::Reason;
use crate::store::footprint::Footprint;
use crate::store::retries::EarlierRetries;

use crate::store::role::Role;
use crate::store::sql::Timed as _;
use crate::store::versions::{self, Reached};
use crate::store::{Begin, Connections, Guard, GuardedPartition, Inbox, Store};
use handstamp_core::key::{EventTime, Key};
use handstamp_core::message::{Message, Span};
use handstamp_core::version::VersionGuard;
use handstamp_flow::{
    self as flow, AbortReason, BatchEntry, Coordination, OnFailure, Step, StepResult, TransactionMachine,
    Version,
};

/// A call that ends this soon would have counted under any usual lock timeout, watched or not.
const QUICK_CALL: Duration = Duration::from_millis(500);

/// What earlier failures have changed about a transaction.
#[derive(Clone, Copy)]
struct Precautions {
    /// See [`UNOBSERVED`].
    is_unobserved: bool,
    /// Whether its connection prepares its statements again, because the schema has changed.
    clears_statements: bool,
}

/// Runs a job's messages. Returns `None` if the consumer is not registered.
pub(super) async fn execute<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    messages: &[&Message],
    job: &Job,
    mut cancel: Cancel<'_>,
    phase: &mut CallPhase<DB>,
) -> Result<Option<JobDone>, JobFailure> {
    let mut conflicts = 0;
    let mut precautions =
        Precautions { is_unobserved: UNOBSERVED.contains(handler.spec.type_id), clears_statements: false };
    loop {
        match Box::pin(execute_once(handler, connections, messages, job, cancel.as_mut(), phase, precautions))
            .await
        {
            Err(failed) if failed.sharing.needs_precaution => {}
            // The live jobs that waited behind this one are backing off, so its unit is probably free now.
            Err(failed)
                if failed.failure.cancel_cause() == Some(CancelCause::OldSnapshot)
                    && job.held().is_some()
                    && conflicts == 0 =>
            {
                conflicts = 1;
            }
            Err(failed) if messages.len() == 1 && failed.failure.is_unobserved() => {
                tracing::warn!(
                    consumer = handler.spec.consumer,
                    "failed to watch a slow call for lock waits, so only the handler's `timeout` limits them; check \
                     that the pooler has a spare connection, the pool has one login, and the handler does not block"
                );
                precautions.is_unobserved = true;
                UNOBSERVED.insert(handler.spec.type_id);
            }
            // A worker retries on a new connection, but the sender of a direct call may never resend.
            Err(failed)
                if failed.failure.is_stale_statement()
                    && matches!(job.origin, Origin::Direct)
                    && !precautions.clears_statements =>
            {
                precautions.clears_statements = true;
            }
            // The application's transaction keeps its snapshot, so only the application can retry.
            Err(failed) if failed.failure.is_serialization_failure() && connections.is_joined() => {
                return Err(failed);
            }
            Err(failed) if messages.len() == 1 && failed.failure.is_serialization_failure() => {
                conflicts += 1;
                let seed = uuid::Uuid::now_v7().as_u64_pair().1;
                let delay = flow::serialization_delay(conflicts, seed).ok_or(failed)?;
                tokio::time::sleep(Duration::from_millis(delay.0)).await;
            }
            Err(failed) if failed.sharing.mispredicted => handler.forecast().missed(),
            Ok(Some(done)) => {
                if precautions.is_unobserved && done.times.handlers < QUICK_CALL {
                    UNOBSERVED.remove(handler.spec.type_id);
                }
                handler.forecast().committed(done.dispositions.len(), !done.duplicates.is_empty());
                return Ok(Some(done));
            }
            ended => return ended,
        }
    }
}

async fn execute_once<DB: Store>(
    handler: &HandlerInstance<DB>,
    connections: &Connections<DB>,
    messages: &[&Message],
    job: &Job,
    cancel: Cancel<'_>,
    phase: &mut CallPhase<DB>,
    Precautions { is_unobserved, clears_statements }: Precautions,
) -> Result<Option<JobDone>, JobFailure> {
    let HandlerInstance { spec, key_definition, .. } = handler;
    let by_day = spec.options.by_day;
    let start = spec.versions.and_then(|guard| guard.versions.start());
    let expects_new = handler.forecast().expects_new(messages.len());
    let context = BatchContext {
        connections,
        consumer: spec.consumer,
        key_definition,
        by_day,
        expects_new,
        retries: spec.options.retry_schedule(),
        only_stores: job.only_stores(spec),
        stored_block: spec.options.workers.is_none(),
        start,
        job,
        // After an external call, its lease holds the units.
        units: if matches!(phase, CallPhase::Made { .. }) {
            BatchUnits::default()
        } else {
            BatchUnits::of(spec, job, messages)
                .recalling_overtaken(handler.with_recalls(|budget, now| job.run_mode().recalls(*budget, now)))
        },
    };
    let mut batch: Vec<_> =
        messages.iter().map(|message| DecodedMessage::of(&handler.spec, message, job)).collect();
    rescued::assign_units(&mut batch, &job.origin);
    if by_day {
        let stored = batch.iter().filter_map(|decoded| decoded.stored.as_deref());
        let missing = handler.days.missing(stored);
        handler.days.make(connections, spec.consumer, missing).await.map_err(JobFailure::elsewhere)?;
    }
    let entries = entries(spec, &context, &batch);
    let machine = match spec.span {
        Span::Many => TransactionMachine::together(entries),
        Span::One | Span::Any => TransactionMachine::new(entries),
    };
    let machine = if spec.records { machine.recorded() } else { machine };
    let machine = if context.only_stores { machine.without_claims() } else { machine };
    let machine = match spec.options.on_collision {
        OnCollision::Park | OnCollision::Off => machine,
        OnCollision::Skip => machine.skipping_collisions(),
    };
    let machine = match spec.options.on_late {
        OnLate::Park | OnLate::Apply => machine,
        OnLate::Skip => {
            let undated = (0..)
                .zip(&batch)
                .filter(|(_, decoded)| matches!(decoded.event_time, EventTime::Unreadable { .. }));
            machine.skipping_expired().with_undated(undated.map(|(index, _)| index).collect())
        }
    };
    let machine = match spec.options.on_failure {
        OnFailure::Park if job.letter().is_none() => machine,
        _ => machine.without_parking(),
    };
    let machine = match spec.versions {
        Some(guard) => machine.versioned(guard.versions),
        None => machine,
    };
    // A worker later replays the early messages that it parks. A caller of `apply` must resubmit them instead.
    let direct = matches!(job.origin, Origin::Direct);
    let machine = if direct { machine.returning_early() } else { machine };
    let mut never = pin!(std::future::pending());
    let (cancel, abandoned): (Cancel<'_>, Option<Cancel<'_>>) =
        if spec.options.is_request { (never.as_mut(), Some(cancel)) } else { (cancel, None) };
    let executor = Executor {
        context: &context,
        handler,
        batch,
        cancel,
        abandoned,
        phase,
        failure: None,
        earlier_retries: EarlierRetries::default(),
        at: 0,
        in_handler: false,
        parked: Vec::new(),
        crowded: None,
        ages: Vec::new(),
        times: Times::default(),
        reply: None,
        footprint: None,
        clears_statements,
        savepoints: Savepoints::of(handler, messages.len()),
        restores_role: CHANGES_ROLE.contains(spec.type_id),
        monitor: BatchMonitor::new(job, messages.len(), handler, is_unobserved),
    };
    executor.execute(machine).await
}

fn entries<DB: Store>(
    spec: &HandlerSpec,
    context: &BatchContext<'_, DB>,
    batch: &[DecodedMessage<'_>],
) -> Vec<BatchEntry> {
    let mut first: HashMap<&Key, usize> = HashMap::with_capacity(batch.len());
    let mut orders: HashMap<&OrderDigest, usize> = HashMap::new();
    let mut entities: HashMap<&[u8], usize> = HashMap::new();
    let entries = batch.iter().enumerate().map(|(index, decoded)| BatchEntry {
        intent: decoded.intent,
        place: context.place(decoded.message),
        key: decoded
            .key
            .as_ref()
            .filter(|_| !spec.options.upsert)
            .map(|key| *first.entry(key).or_insert(index)),
        order: decoded.order_key.as_ref().map(|order_key| *orders.entry(order_key).or_insert(index)),
        fingerprint: decoded.fingerprint,
        version: decoded.version.as_ref().zip(spec.versions).map(|(version, guard)| Version {
            entity: *entities.entry(version.id()).or_insert(index),
            written: guard.written(version),
        }),
    });
    entries.collect()
}

/// Executes the transaction machine's steps and reports their results. The machine makes the decisions.
struct Executor<'a, DB: Store> {
    context: &'a BatchContext<'a, DB>,
    handler: &'a HandlerInstance<DB>,
    batch: Vec<DecodedMessage<'a>>,
    cancel: Cancel<'a>,
    /// Takes the place of `cancel` for a request, and counts only until that holds its key.
    abandoned: Option<Cancel<'a>>,
    phase: &'a mut CallPhase<DB>,
    /// The error of the last failed step.
    failure: Option<Failure>,
    /// See [`JobFailure::earlier_retries`].
    earlier_retries: EarlierRetries,
    /// The index of the most recently processed message.
    at: usize,
    /// Whether the last step that failed was a handler's.
    in_handler: bool,
    /// The messages parked in the current transaction.
    parked: Vec<ParkedMessage>,
    /// Whether too many early messages are waiting. Queried at most once per transaction.
    crowded: Option<bool>,
    /// The age of each message's key, if it was already in the inbox.
    ages: Vec<Option<Duration>>,
    times: Times,
    reply: Option<crate::request::Reply>,
    footprint: Option<Footprint>,
    /// Whether the inbox's statements switch back to the worker's role.
    restores_role: bool,
    clears_statements: bool,
    savepoints: Savepoints,
    monitor: BatchMonitor<'a>,
}

impl<DB: Store> Executor<'_, DB> {
    /// Runs the machine to completion. Returns `None` if the consumer is not registered.
    async fn execute(mut self, mut machine: TransactionMachine) -> Result<Option<JobDone>, JobFailure> {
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
                    let key = self.batch.get(self.at).and_then(|decoded| decoded.key.as_ref());
                    let failure = self.failure.take().unwrap_or_else(out_of_order).with_key(key);
                    let is_postponed =
                        failure.postponed_for().is_some() && self.handler.spec.span != Span::Many;
                    return Err(JobFailure {
                        at: self.at,
                        sharing: self.monitor.failed(&failure),
                        failure,
                        in_handler: self.in_handler,
                        culprit: is_postponed.then_some(self.at).or(machine.culprit()),
                        earlier_retries: self.earlier_retries,
                    });
                }
                _ => machine.advance(self.failed(out_of_order())),
            }
        }
    }

    /// Builds the result of a successful job.
    fn into_done(self, machine: &TransactionMachine) -> JobDone {
        let Self { handler, batch, parked, crowded, ages, times, monitor, reply, .. } = self;
        let dispositions: Vec<_> = machine.dispositions().collect();
        // Postponed messages have no disposition. The job that processes them counts them.
        let processed = &batch[..dispositions.len()];
        let keys = processed.iter().filter_map(|decoded| decoded.key.as_ref());
        let mixed =
            (0..processed.len()).filter_map(|index| machine.form_conflict(index)).map(|_| UnusableValue {
                option: "newer",
                problem: "an entity's versions arrive in different forms; such events are parked".to_owned(),
            });
        let unusable = processed.iter().flat_map(DecodedMessage::unusable).chain(mixed);
        let duplicates =
            (0..).zip(ages).filter_map(|(index, age)| Some(Duplicate { cause: machine.cause(index)?, age }));
        let has_schedule = handler.spec.options.retry_schedule().is_some();
        JobDone {
            dispositions,
            scheduled: parked.iter().filter(|parked| has_schedule && parked.reason == Reason::Failed).count(),
            parked,
            given_up: machine.count_towards_park_limit(crowded == Some(true)),
            blocked: machine.count_blocked(),
            duplicates: duplicates.collect(),
            quoted: keys.filter(|key| key.is_quoted()).count(),
            unusable: unusable.collect(),
            times,
            reply,
            sharing: monitor.report,
            keys: batch.into_iter().map(|decoded| decoded.key).collect(),
        }
    }

    /// Runs the steps from the claim to the end of the transaction. This task ends it even if the handler fails.
    async fn run_transaction(&mut self, machine: &mut TransactionMachine, mut inbox: Inbox<DB>) {
        self.parked.clear();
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
                Step::RollBack(_) => return machine.advance(self.roll_back(inbox).await),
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

    async fn begin(&mut self, task: flow::Task) -> Result<Inbox<DB>, Failure> {
        let BatchContext { connections, consumer, job, .. } = self.context;
        let signals_fallback = (job.coordination == Some(Coordination::SignalFallback)).then_some(*consumer);
        let for_handler = Begin {
            limit: self.handler.spec.options.timeout,
            isolation: self.handler.spec.options.isolation,
            signals_fallback,
            claims: true,
        };
        let (mut connection, options) = match task {
            flow::Task::Apply => tokio::select! {
                biased;
                () = self.abandoned.as_mut().unwrap_or(&mut self.cancel) => return Err(cancelled()),
                connection = connections.link() => (connection?, for_handler),
            },
            flow::Task::Park => (connections.link().await?, connections.housekeeping()),
        };
        if self.clears_statements {
            DB::clear_statements(&mut connection).timed::<DB>("discarding prepared statements").await?;
        }
        let started = Instant::now();
        let inbox = Inbox::begin(connection, connections, consumer, job.attempt, options).await;
        self.times.begin = started.elapsed();
        inbox
    }

    /// Claims the batch's keys. Returns `None` if the consumer is not registered.
    async fn claim(
        &mut self,
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> Result<Option<ConsumerId>, Failure> {
        if let Some(abandoned) = &mut self.abandoned
            && let Some(key) = &self.batch[0].stored
        {
            crate::request::lock::<DB>(inbox, self.context.consumer, key).await?;
            // A task that has used up its budget would not see it.
            if unconstrained(abandoned).now_or_never().is_some() {
                return Err(cancelled());
            }
        }
        let units = &self.context.units;
        // A live job with the same key would hold the unit and wait for the claim.
        let waited = units.locks.is_exclusive && self.lock_units(inbox).await?;
        let entry = units.entry();
        let claimed: Vec<_> = self.batch.iter().map(|decoded| self.context.claimed(decoded)).collect();
        let mut claim =
            inbox.claim(&self.context.request(&claimed, entry.as_ref())).await.inspect_err(|failure| {
                self.monitor.report.mispredicted =
                    self.context.expects_new && failure.condition() == Some(Condition::UniqueViolation);
                // A cached daily table may have been dropped.
                self.handler.days.forget();
            })?;
        let Some(consumer) = claim.consumer else { return Ok(None) };
        self.monitor.report.uses_snapshot |= claim.uses_snapshot;
        self.check_held(consumer, &mut claim, inbox).await?;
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
                    let gap = (0..self.batch.len()).find_map(|index| self.gap(machine, index));
                    gap.map_or_else(cancelled, |gap| Failure::cancelled(CancelCause::Gap, gap.returned()))
                }
                _ => inbox.refused(self.context.job.partitions(), &claim.rows),
            });
        } else if !claim.has_entered_units && !units.is_empty() {
            self.enter_units(machine, consumer, waited, inbox).await?;
        }
        Ok(Some(consumer))
    }

    /// Builds the failure for a message that would be parked if parking were enabled.
    fn unreadable(&mut self, machine: &TransactionMachine, index: usize) -> Failure {
        self.at = index;
        let park_cause = self.park_cause(machine, index);
        let kind = match park_cause.reason {
            Reason::Key | Reason::Filter => FailureKind::Key,
            Reason::Decode | Reason::Tombstone => FailureKind::Decode,
            _ => FailureKind::Rejected,
        };
        Failure::new(kind, park_cause.error).with_reason(park_cause.reason)
    }

    /// Returns the sequence gap that a message follows, if any.
    fn gap(&self, machine: &TransactionMachine, index: usize) -> Option<Gap<'_>> {
        let (missing, decoded) = (machine.missing_version(index)?, self.batch.get(index)?);
        let stated = decoded.version.as_ref()?;
        Some(Gap { entity: self.handler.spec.versions?.per.read(decoded.message).ok(), stated, missing })
    }

    /// Returns why a message is being parked.
    fn park_cause(&mut self, machine: &TransactionMachine, index: usize) -> ParkCause {
        if let Some(gap) = self.gap(machine, index) {
            return gap.parked(self.handler.spec.consumer);
        }
        let attempts = self.context.job.attempt;
        let decoded = self.batch.get_mut(index);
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
        if machine.is_blocked(index) {
            return blocked();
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

    async fn release_claims(
        &mut self,
        machine: &TransactionMachine,
        consumer: ConsumerId,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        let keys = self.batch.iter().enumerate().filter(|(index, _)| machine.is_released(*index));
        let keys: Vec<_> = keys.filter_map(|(_, decoded)| decoded.stored.as_deref()).collect();
        self.in_handler = false;
        let released = inbox.release_claims(consumer, self.context.by_day, &keys).await;
        self.answer(released)
    }

    /// Executes a step that calls the handler or writes its recorded effects.
    async fn handle(
        &mut self,
        step: Step,
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> Result<StepResult, Failure> {
        let writes = step == Step::Write || !self.handler.spec.records;
        if writes {
            self.monitor.enter(inbox).await?;
        }
        let begun = Instant::now();
        let answer = match step {
            Step::Call(index) if self.shares_savepoint(index, machine) => {
                Box::pin(self.call_in_savepoint(index, machine, inbox)).await
            }
            Step::Call(index) => self.call(index, inbox).await,
            Step::CallTogether => self.call_together(machine, inbox).await,
            _ => {
                let before =
                    if let CallPhase::Made { effects, .. } = &*self.phase { Some(effects) } else { None };
                let work =
                    Work { handler: self.handler, step: HandlerStep::Write(before), has_savepoint: false };
                let written = work.run(None, inbox, self.cancel.as_mut()).await;
                self.answer(written)
            }
        };
        self.times.handlers += begun.elapsed();
        self.in_handler = answer != StepResult::Done;
        match (step, answer) {
            (Step::Call(_), StepResult::Done) if writes => self.monitor.after_call(inbox).await,
            (_, answer) => Ok(answer),
        }
    }

    async fn call(&mut self, index: usize, inbox: &mut Inbox<DB>) -> StepResult {
        self.at = index;
        match self.phase {
            CallPhase::None => {}
            CallPhase::Made { lease, output, .. } => {
                let key = self.batch.get(index).and_then(|decoded| decoded.key.clone());
                let Some(key) = key else { return self.failed(out_of_order()) };
                inbox.select_message(key);
                inbox.inherit(&self.handler.spec, self.batch[index].message);
                let finished = match inbox.finish_call(*lease).await {
                    Ok(()) => inbox.write_pending(output).await,
                    Err(failure) => Err(failure),
                };
                return self.answer(finished);
            }
            CallPhase::Before | CallPhase::Due => {
                *self.phase = CallPhase::Due;
                let text = "the external call must run before the transaction";
                return self.failed(Failure::cancelled(CancelCause::CallDue, text));
            }
        }
        let arguments = self.batch.get_mut(index).and_then(|decoded| {
            let arguments = Input::One(decoded.each.take()?);
            Some((decoded.key.clone()?, arguments))
        });
        let Some((key, arguments)) = arguments else { return self.failed(out_of_order()) };
        inbox.select_message(key);
        let called = self.call_handler(arguments, inbox).await;
        if let Err(failure) = &called {
            inbox.discard_call();
            self.note_rejection(failure);
        }
        self.answer(called)
    }

    async fn call_together(&mut self, machine: &TransactionMachine, inbox: &mut Inbox<DB>) -> StepResult {
        let (mut first, mut each) = (None, Vec::new());
        for (index, decoded) in (0..).zip(&mut self.batch).filter(|(index, _)| machine.is_handled(*index)) {
            if first.is_none() {
                first = decoded.key.clone().map(|key| (index, key));
            }
            each.extend(decoded.each.take());
        }
        let arguments = Input::Many(each);
        let Some((at, key)) = first else {
            return self.failed(out_of_order());
        };
        self.at = at;
        inbox.select_batch(key);
        let called = self.call_handler(arguments, inbox).await;
        self.answer(called)
    }

    async fn call_handler(&mut self, arguments: Input, inbox: &mut Inbox<DB>) -> Result<(), Failure> {
        inbox.inherit(&self.handler.spec, self.batch[self.at].message);
        let work = Work {
            handler: self.handler,
            step: HandlerStep::Call(arguments),
            has_savepoint: self.savepoints == Savepoints::PerCall,
        };
        work.run(Some(self.batch[self.at].message), inbox, self.cancel.as_mut()).await
    }

    async fn park(
        &mut self,
        machine: &TransactionMachine,
        index: usize,
        consumer: ConsumerId,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        self.at = index;
        if machine.is_stored(index) {
            let Some(run) = machine.stored_run(index) else { return StepResult::Done };
            let stored = park::store(inbox.transaction(), self.context, consumer, &mut self.batch[run]).await;
            return self.answer(stored);
        }
        let park_cause = self.park_cause(machine, index);
        let Some(decoded) = self.batch.get(index) else { return self.failed(out_of_order()) };
        let order_key = decoded.order_key.as_ref().map(<[u8; 16]>::as_slice);
        // An early message must not block later ones, which may include the versions that it is waiting for.
        let order_key = order_key.filter(|_| !machine.is_early(index));
        let sequence = decoded.version.as_ref().filter(|_| machine.is_in_sequence(index));
        let sequence = sequence.map(|version| (&*version.entity, version.number));
        let letter = park_cause.letter(self.context, decoded, consumer, order_key, sequence);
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

    async fn guard(
        &mut self,
        machine: &TransactionMachine,
        consumer: ConsumerId,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        if let Err(failure) = self.end_rehearsal(machine, inbox).await {
            return self.failed(failure);
        }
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
        if self.batch.len() > 1 && self.handler.leaves_savepoints.load(Ordering::Relaxed) {
            // Each call has a savepoint, which PostgreSQL 15 cannot count.
            let counted = &mut self.monitor.report.subtransactions;
            *counted = counted.or(u32::try_from(self.batch.len()).ok());
        }
        if let Some(footprint) = self.footprint.take().filter(|_| self.monitor.has_entered) {
            self.handler.footprint.finish::<DB>(inbox.transaction().connection(), footprint).await;
        }
        if let Err(failure) = inbox.use_role(Role::Worker).await {
            return self.failed(failure);
        }
        if let Some(VersionGuard { versions, .. }) = self.handler.spec.versions
            && let Err(failure) = inbox.raise_versions(consumer, versions, self.reached(machine)).await
        {
            return self.failed(failure);
        }
        let begun = Instant::now();
        let mut guarded = inbox.guard(&Guard { consumer, partitions: &partitions, checks_state }).await;
        self.times.commit += begun.elapsed();
        if let (Ok(()), Some(held)) = (&guarded, self.context.job.held()) {
            guarded =
                held.close::<DB>(inbox.transaction().connection(), machine.dispositions().collect()).await;
        }
        self.answer(guarded)
    }

    /// Returns the progress to write, in partition order, so that transactions cannot deadlock over the rows.
    fn guarded_partitions(&self, machine: &TransactionMachine) -> Vec<GuardedPartition> {
        let partitions =
            self.context.job.partitions().iter().cloned().enumerate().map(|(part, mut tracking)| {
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
        let applied = self.batch.iter().enumerate().filter(|(index, _)| machine.is_handled(*index));
        let versions = applied.filter_map(|(_, decoded)| decoded.version.as_ref());
        // Versions were checked in batch order, so an entity's last version is its highest.
        versions.map(|version| (version.entity.clone(), version.number)).collect()
    }

    async fn roll_back(&mut self, inbox: Inbox<DB>) -> StepResult {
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

    /// Keeps a rejection for the message's dead letter.
    fn note_rejection(&mut self, failure: &Failure) {
        if failure.kind() == FailureKind::Rejected
            && let Some(decoded) = self.batch.get_mut(self.at)
        {
            let (error, attempts) = (report(failure), self.context.job.attempt);
            decoded.park_cause = Some(ParkCause { reason: Reason::Rejected, error, attempts });
        }
    }

    /// Parks every handled message after a handler ended the transaction. Their effects may or may not be committed.
    async fn park_in_doubt(&mut self, machine: &TransactionMachine, consumer: ConsumerId) {
        if self.context.job.letter().is_some() || self.handler.spec.options.is_request {
            // A replayed message is already a dead letter, and no operator may replay a request.
            return;
        }
        let failure = self.failure.take().unwrap_or_else(out_of_order);
        let attempts = self.context.job.attempt;
        let park_cause = ParkCause { reason: Reason::TransactionEnded, error: report(&failure), attempts };
        let handled = self.batch.iter().enumerate().filter(|(index, _)| machine.is_handled(*index));
        let letters: Vec<_> = handled
            .map(|(_, decoded)| {
                // The message runs again after a restart, so its dead letter must not block others.
                park_cause.letter(self.context, decoded, consumer, None, None)
            })
            .collect();
        self.failure = Some(park::park_in_doubt(self.context.connections, &letters, failure).await);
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

/// The failure for an impossible step from the transaction machine. The job is rolled back and retried.
fn out_of_order() -> Failure {
    Failure::new(
        FailureKind::Environment,
        "transaction steps ran out of order; this is a bug in handstamp, please report it",
    )
}
