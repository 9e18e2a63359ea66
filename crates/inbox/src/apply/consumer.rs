use std::pin::pin;
use std::sync::{Arc, PoisonError};

use futures_util::future::{BoxFuture, maybe_done};
use sqlx::{Pool, Transaction};

use super::call::caught;
use super::context::CallPhase;
use super::instance::HandlerInstance;
use super::learned::HAD_RETENTION;
use super::read::DecodedMessage;
use super::{
    Batch, BatchDone, BatchFailure, CallSupervisor, Origin, PredecessorClaim, RateGate, Task, format, leased,
    slot, startup,
};
use crate::api::handler::{Handler, Options};
use crate::api::spec::Bound;
use crate::api::{Access, HandlerSpec, Limits, NeedsOf, Store};
use crate::consumers::pruning::SweepRecord;
use crate::consumers::{self, Registration};
use crate::dead_letters::sequences::Early;
use crate::failure::{Failure, FailureKind, Reason};
use crate::precompiled;
use crate::retention::{self, Window};
use crate::transaction::Connections;
use crate::transaction::footprint::FootprintRecorder;
use crate::waiting::WaitingRow;
use handstamp_core::escape::Escaped;
use handstamp_core::message::{Arguments, Message, Provides, Span};
use handstamp_flow::truncation::Hazard;
use handstamp_flow::{UnrecordedCalls, Versions};

/// A handler that is ready to run, with its types erased.
pub struct Consumer<DB: Store>(HandlerInstance<DB>);

type Cancel<'a> = BoxFuture<'a, ()>;
type Running<'a> = BoxFuture<'a, Result<BatchDone, BatchFailure>>;
type Run<DB> = for<'a> fn(
    &'a Consumer<DB>,
    &'a Connections<DB>,
    &'a [&'a Message],
    &'a Batch,
    Cancel<'a>,
) -> Running<'a>;
type Apply<DB> = for<'a> fn(&'a Consumer<DB>, &'a Connections<DB>, &'a Message, Cancel<'a>) -> Running<'a>;
type Start<DB> = for<'a> fn(&'a Consumer<DB>, &'a Connections<DB>) -> BoxFuture<'a, Result<(), Failure>>;

struct EntryPoints<DB: Store> {
    run: Run<DB>,
    apply: Apply<DB>,
    start: Start<DB>,
}

impl<DB: Store> EntryPoints<DB> {
    const NEW: Self = Self {
        run: |consumer, connections, messages, batch, cancel| {
            Box::pin(consumer.run_batch(connections, messages, batch, cancel))
        },
        start: |consumer, connections| {
            Box::pin(startup::check(consumer, connections, super::CallPath::Direct))
        },
        apply: |consumer, connections, message, cancel| {
            Box::pin(consumer.register_and_apply(connections, message, cancel))
        },
    };
}

impl<DB: Store> Consumer<DB> {
    /// Binds `H` to the state that it requires.
    pub fn of<H>(state: &impl Provides<NeedsOf<H>>) -> Self
    where
        H: Handler<Arguments: Arguments, Access: Access<Database = DB>>,
    {
        Self(HandlerInstance::new(HandlerSpec::of::<H>(), Box::new(Bound::<H>(state.provide()))))
    }

    /// Replaces the attribute's limits, or returns why these are invalid.
    pub fn set_limits(&mut self, limits: &Limits) -> Result<(), String> {
        limits.apply(self.spec().options).map(|options| self.0.set_options(options))
    }

    pub fn spec(&self) -> &HandlerSpec {
        &self.0.spec
    }

    /// Returns whether the handler takes a whole batch in one call.
    pub fn takes_batches(&self) -> bool {
        self.spec().span == Span::Many
    }

    pub fn name(&self) -> &'static str {
        self.spec().consumer
    }

    /// Returns the effective options for this handler and database.
    pub fn options(&self) -> Options {
        self.0.options()
    }

    /// Returns whether the handler can publish to the outbox.
    pub fn publishes(&self) -> bool {
        self.spec().publishes
    }

    /// Returns whether it has the option `sequence`.
    pub fn has_sequence(&self) -> bool {
        self.spec().versions.is_some_and(|guard| matches!(guard.versions, Versions::Sequence { .. }))
    }

    /// Returns whether an early event runs as soon as its gap closes.
    pub fn buffers_gaps(&self) -> bool {
        self.spec().versions.is_some_and(|guard| {
            matches!(guard.versions, Versions::Sequence { gaps: handstamp_flow::OnGap::Buffer, .. })
        })
    }

    /// Records whether a topic has several partitions, over which producers scatter the records without a key.
    pub fn set_scattered(&self, topic: &str, is_scattered: bool) {
        let mut topics = self.0.scattered.write().unwrap_or_else(PoisonError::into_inner);
        topics.retain(|known| **known != *topic);
        topics.extend(is_scattered.then(|| topic.into()));
    }

    /// Returns whether the commit of one message may claim the next.
    pub fn chains(&self) -> bool {
        self.0.chains()
    }

    /// Returns how many waiting messages may share a transaction.
    pub fn waiting_batch_size(&self) -> usize {
        let options = self.options();
        if options.lease.is_some() { 1 } else { options.batch_size() }
    }

    /// Returns why its keys cannot deduplicate after log truncation, if they cannot.
    pub fn rewind_hazard(&self) -> Option<Hazard> {
        if self.spec().options.upsert {
            Some(Hazard::Upsert)
        } else {
            self.spec().key.has_position().then_some(Hazard::PositionKey)
        }
    }

    pub fn registration<'a>(&'a self, group: Option<&'a str>, topics: &'a [&'a str]) -> Registration<'a> {
        let (key_definition, handler) = (&self.0.key_definition, self.spec().path);
        Registration { name: self.name(), key_definition, handler, group, topics, beside: &[] }
    }

    /// Takes note of its consumer's sweep record. Removing `retention` does not bring back the keys that were pruned.
    pub fn learn_retention(&self, record: Option<&SweepRecord>) {
        let spec = self.spec();
        // A process of the previous version may still be pruning.
        let had_retention =
            record.is_some_and(|record| record.window.is_some() || record.forgotten_before.is_some());
        if had_retention && spec.options.retention.is_none() && !HAD_RETENTION.contains(spec.type_id) {
            HAD_RETENTION.insert(spec.type_id);
        }
    }

    /// Paces the storing of messages together with `other`, which is the same handler on another source.
    pub fn share_ingestion(&mut self, other: &Consumer<impl Store>) {
        self.0.ingest.clone_from(&other.0.ingest);
    }

    /// Records that stored messages were leased for this many workers, which may slow the storing of more.
    pub fn record_lease(&self, messages: usize, workers: usize) {
        // Another tenant's message may be behind the backlog, and gets no turn until it is stored.
        if self.spec().options.tenant.is_none() {
            self.0.ingest.leased(messages, workers);
        }
    }

    /// Starts a count of its unrecorded calls, unless it has `park_limit = off`.
    pub fn unrecorded_calls(&self) -> Option<UnrecordedCalls> {
        let options = &self.spec().options;
        options.failures.unrecorded_limit.map(|limit| UnrecordedCalls::new(limit, options.on_unknown))
    }

    /// Gives its external calls a supervisor, unless they have one.
    pub fn supervise_calls(&self, supervisor: impl FnOnce() -> Arc<dyn CallSupervisor>) {
        self.0.supervisor.get_or_init(supervisor);
    }

    /// Makes it claim in a predecessor's table. Returns `false` if it has another claim.
    pub fn replace(&self, claim: &Arc<PredecessorClaim>) -> bool {
        Arc::ptr_eq(self.0.predecessor.get_or_init(|| Arc::clone(claim)), claim)
    }

    /// Returns its claim in a predecessor's table, unless that switch is known to have ended.
    pub fn predecessor(&self) -> Option<&PredecessorClaim> {
        self.0.open_predecessor()
    }

    pub fn rate_gate(&self) -> Option<&RateGate> {
        self.0.rate_gate.as_ref()
    }

    /// Returns the recorder of what the handler writes, for `testing::torture`.
    pub fn footprint(&self) -> &FootprintRecorder {
        &self.0.footprint
    }

    /// Lets a batch continue after a call that leaves transaction-scoped state, for `testing::torture`.
    pub fn allow_transaction_state(&mut self) {
        self.0.checked_calls = None;
    }

    /// Returns the error that would park a message before its handler runs, such as a missing key. Returns `None`
    /// if its Avro schema is not cached yet.
    pub fn unreadable(&self, message: &Message) -> Option<String> {
        let message = &format::decode_offline(self.spec().format, message)?;
        DecodedMessage::of(self.spec(), message, &Batch::direct()).park_cause.map(|cause| cause.error)
    }

    /// Returns the stored form of a message's key without decoding the handler's arguments, which may be what crashed a
    /// process. An unreadable key is empty. An Avro message must have run before, which caches its schema.
    pub fn stored_key_alone(&self, message: &Message) -> Option<Vec<u8>> {
        let message = &format::decode_offline(self.spec().format, message)?;
        Some(caught(|| self.spec().key.read(message)).map_or_else(|_| Vec::new(), |key| key.stored()))
    }

    /// Returns the tenant of a job or stored message that does not take that tenant's turns yet. It was written by a program
    /// without the option, or parked before it was stored.
    pub fn unassigned_tenant(&self, row: &WaitingRow) -> Option<Vec<u8>> {
        let options = &self.spec().options;
        options.tenant.filter(|_| !row.takes_turns() && (options.workers.is_some() || row.began_as_job()))?;
        let message = row.message();
        let message = format::decode_offline(self.spec().format, &message)?;
        self.spec().tenant(&message, row.began_as_job()).ok()?
    }

    /// Returns a message's key, escaped for the log.
    pub fn logged_key(&self, message: &Message) -> Option<String> {
        let message = &format::decode_offline(self.spec().format, message)?;
        caught(|| self.spec().key.read(message)).ok().map(|key| Escaped(key).to_string())
    }

    /// Runs a batch in one transaction. Returns the outcomes in message order. If it fails, the whole
    /// batch is rolled back.
    ///
    /// Do not drop the future before it completes: the task that owns a connection must end its transaction. Use
    /// `cancel` instead, which aborts the handler and the batch unless it has reached COMMIT. Messages that can never be
    /// applied are parked in a transaction that also advances the progress.
    pub fn run<'a>(
        &'a self,
        connections: &'a Connections<DB>,
        messages: &'a [&'a Message],
        batch: &'a Batch,
        cancel: Cancel<'a>,
    ) -> Running<'a> {
        (precompiled!(EntryPoints<DB>).run)(self, connections, messages, batch, cancel)
    }

    /// Records a deploy before its first direct call, which may come only after the next deploy. That call reports a failure.
    pub async fn announce(&self, pool: &Pool<DB>) {
        if let Err(error) = (precompiled!(EntryPoints<DB>).start)(self, &Connections::of(pool)).await {
            tracing::debug!(consumer = self.name(), %error, "failed to check the consumer before its first call");
        }
    }

    /// Applies a message without a worker. Registers the consumer on first use.
    pub fn apply<'a>(&'a self, connections: &'a Connections<DB>, message: &'a Message) -> Running<'a> {
        self.apply_until(connections, message, Box::pin(std::future::pending()))
    }

    /// As [`Self::apply`]. `cancel` must stay ready once it has completed.
    pub(crate) fn apply_until<'a>(
        &'a self,
        connections: &'a Connections<DB>,
        message: &'a Message,
        cancel: Cancel<'a>,
    ) -> Running<'a> {
        (precompiled!(EntryPoints<DB>).apply)(self, connections, message, cancel)
    }

    /// Applies a message inside the application's transaction, and returns that unless it fails.
    pub async fn apply_in(
        &self,
        pool: &Pool<DB>,
        transaction: Transaction<'static, DB>,
        message: &Message,
    ) -> Result<(Transaction<'static, DB>, BatchDone), BatchFailure> {
        if self.spec().options.lease.is_some() {
            let text = format!(
                "consumer `{}` has `effect = lease(…)`, whose call cannot run inside a transaction; use `Outbox::submit`",
                self.name()
            );
            return Err(BatchFailure::elsewhere(Failure::new(FailureKind::Configuration, text)));
        }
        let connections = Connections::joining(pool, transaction);
        let done = self.apply(&connections, message).await?;
        Ok((connections.leave().map_err(BatchFailure::elsewhere)?, done))
    }

    async fn run_batch(
        &self,
        connections: &Connections<DB>,
        messages: &[&Message],
        batch: &Batch,
        cancel: Cancel<'_>,
    ) -> Result<BatchDone, BatchFailure> {
        if let Some(at) =
            batch.waiting().and_then(|waiting| waiting.rows.iter().position(|row| row.follows_doubt))
        {
            let text = "this is the failure job of a job that may have taken effect; look that one up at the provider, then \
                        drop this job if it did, or replay it by its ID";
            let failure = Failure::new(FailureKind::Rejected, text).with_reason(Reason::Unknown);
            return Err(BatchFailure { at, culprit: Some(at), ..BatchFailure::elsewhere(failure) });
        }
        // A batch can begin another transaction after it was cancelled, which must then see the cancellation too.
        let mut cancel: Cancel<'_> = Box::pin(maybe_done(cancel));
        let decoded = format::decode_all(self.spec().format, messages, batch, cancel.as_mut()).await;
        let (decoded, batch) = match (decoded, &batch.task, &batch.origin) {
            // The broker may be about to drop this message, so parking cannot wait for the schema registry.
            (Err(failure), Task::Park { error, .. }, Origin::Queue(_)) => {
                (None, &Batch { task: Task::ParkMalformed(format!("{failure}; {error}")), ..batch.clone() })
            }
            (Err(_), &Task::Store { attempts, delay, .. }, _) => {
                (None, &Batch { task: Task::Store { attempts, delay, is_readable: false }, ..batch.clone() })
            }
            (decoded, ..) => (decoded.map_err(BatchFailure::elsewhere)?, batch),
        };
        let decoded: Option<Vec<_>> = decoded.as_ref().map(|decoded| decoded.iter().collect());
        let messages = decoded.as_deref().unwrap_or(messages);
        let running = pin!(self.run_decoded(connections, messages, batch, cancel));
        let stores_batch =
            self.spec().options.workers.is_some() && batch.origin.is_broker() && messages.len() > 1;
        let mut ended = if stores_batch { self.0.ingest.run(running).await } else { running.await };
        // A dead letter keeps to its schedule, or its key's live messages would wait for it indefinitely.
        if let (Err(failed), Some(waiting)) = (&mut ended, batch.waiting())
            && waiting.rows.get(failed.at).is_some_and(|row| row.has_failed)
        {
            failed.failure.count_postponement();
        }
        if let (Err(BatchFailure { failure, .. }), Some(guard), Some(letter), [message]) =
            (&ended, self.spec().versions, batch.letter(), messages)
            && failure.reason() == Some(Reason::Early)
            && let Ok(place) = guard.read(message)
        {
            let early = Early { consumer: self.name(), letter, place, error: failure.to_string() };
            early.defer(connections.pool(), guard.versions).await.map_err(BatchFailure::elsewhere)?;
        }
        ended?.ok_or_else(|| BatchFailure::elsewhere(self.unregistered()))
    }

    async fn register_and_apply(
        &self,
        connections: &Connections<DB>,
        message: &Message,
        mut cancel: Cancel<'_>,
    ) -> Result<BatchDone, BatchFailure> {
        let message = format::decode(self.spec().format, message).await.map_err(BatchFailure::elsewhere)?;
        startup::check(self, connections, super::CallPath::Direct).await.map_err(BatchFailure::elsewhere)?;
        let messages: [&Message; 1] = [&message];
        let batch = Batch::direct();
        if let Some(done) =
            self.run_decoded(connections, &messages, &batch, Box::pin(cancel.as_mut())).await?
        {
            return Ok(done);
        }
        self.register(connections).await.map_err(BatchFailure::elsewhere)?;
        self.run_decoded(connections, &messages, &batch, cancel)
            .await?
            .ok_or_else(|| BatchFailure::elsewhere(self.unregistered()))
    }

    pub(super) async fn register(&self, connections: &Connections<DB>) -> Result<(), Failure> {
        let (pool, registration, options) =
            (connections.pool(), self.registration(None, &[]), self.spec().options);
        // The application may hold the pool's last connection, or SQLite's write lock.
        if connections.is_joined() {
            let window = options.retention.map(Window::new).transpose()?.map(Window::seconds);
            consumers::register_joined(connections, &registration, window).await?;
        } else {
            // A request may hold the pool's last connection too.
            connections.release();
            let id = consumers::register(pool, &registration).await?;
            retention::declare_option(pool, id, options.retention).await?;
        }
        Ok(())
    }

    /// Runs messages in one transaction, after the handler's external call if it has one. Returns `None` if the
    /// consumer is not registered.
    async fn run_decoded(
        &self,
        connections: &Connections<DB>,
        messages: &[&Message],
        batch: &Batch,
        mut cancel: Cancel<'_>,
    ) -> Result<Option<BatchDone>, BatchFailure> {
        match (self.spec().options.lease, messages) {
            (Some(span), [message]) => {
                Box::pin(leased::run(&self.0, connections, message, batch, span, cancel.as_mut())).await
            }
            _ => {
                slot::admit_and_execute(
                    &self.0,
                    connections,
                    messages,
                    batch,
                    cancel.as_mut(),
                    &mut CallPhase::None,
                )
                .await
            }
        }
    }

    fn unregistered(&self) -> Failure {
        let text = format!(
            "consumer `{}` is not registered with this program's key definition: it was renamed, its key was \
             changed, or the database was restored; restart the program",
            self.name()
        );
        Failure::new(FailureKind::Configuration, text)
    }
}
