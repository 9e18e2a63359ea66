//! The only way from a worker to a handler.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tracing::{Instrument as _, Span, debug};

use super::calls::WorkerCalls;
use super::isolation::{Permit, Suspect};
use super::resources::{Slot, WaitingWork};
use crate::context::{WorkerContext, stopped, until_abandoned};
use handstamp_core::message::Message;
use handstamp_core::source::async_trait;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Batch, BatchDone, BatchFailure, Consumer, Disposition, Task};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::crashes::BuildMarker;
use handstamp_inbox::failure::{CancelCause, Failure, FailureKind};
use handstamp_inbox::transaction::Connections;

/// How a batch ended.
pub(crate) type BatchResult = Result<BatchDone, BatchFailure>;

/// Stores the crash count of a batch's messages, which are suspected of crashing the process.
#[async_trait]
pub(crate) trait CrashStore: Sync {
    /// Counts a crash, before the handler runs.
    async fn mark(&self) -> Result<(), Failure>;

    /// The same for an isolated batch that cannot run alone.
    async fn mark_beside_others(&self) -> Result<(), Failure> {
        self.mark().await
    }

    /// Takes that back, because the process survived.
    async fn unmark(&self, result: &BatchResult) -> Result<(), Failure>;

    /// Takes it back while the batch runs, because a process that ends during its shutdown was probably killed.
    async fn excuse(&self) -> Result<(), Failure>;

    /// Returns whether no other batch may run, so that a crash is attributed to these messages only.
    fn is_isolated(&self) -> bool;

    /// Returns whether that holds however long isolated batches take.
    fn must_stay_alone(&self) -> bool {
        false
    }

    /// Records that other batches now run beside an isolated one.
    async fn end_isolation(&self) {}
}

/// A batch, with what its source contributes.
#[derive(Clone, Copy)]
pub(crate) struct BatchRequest<'a> {
    pub(crate) messages: &'a [&'a Message],
    pub(crate) batch: &'a Batch,
    pub(crate) span: &'a Span,
    pub(crate) crashes: Option<&'a dyn CrashStore>,
    /// Interrupts the handler. The batch owns a connection, so its future must not be dropped.
    pub(crate) cancel: &'a watch::Receiver<bool>,
}

/// Runs one handler's batches.
pub(crate) struct BatchRunner<DB: Store> {
    pub(crate) context: Arc<WorkerContext<DB>>,
    pub(crate) consumer: Arc<Consumer<DB>>,
    pub(super) id: ConsumerId,
    pub(crate) waiting: Arc<WaitingWork>,
    connections: Connections<DB>,
}

impl<DB: Store> BatchRunner<DB> {
    pub(crate) fn new(
        context: &Arc<WorkerContext<DB>>,
        consumer: &Arc<Consumer<DB>>,
        id: ConsumerId,
    ) -> Self {
        let waiting = context.resources.waiting(consumer.name(), &context.reporters);
        consumer.supervise_calls(|| {
            context.resources.calls(consumer.name(), WorkerCalls::new(context, consumer))
        });
        let connections = context.resources.connections.clone();
        Self { context: Arc::clone(context), consumer: Arc::clone(consumer), id, waiting, connections }
    }

    /// Lets its batches outnumber the connections, by taking a slot only while they use the database.
    pub(crate) fn share_connections(&mut self) {
        self.connections = self.connections.limited(&self.context.resources.slots);
    }

    /// Runs a batch once it has a connection and no suspect runs alone.
    pub(crate) async fn run(&self, request: BatchRequest<'_>, slot: Slot<'_>) -> BatchResult {
        // The executor catches a handler's panic. After any other, the inbox shows whether the batch committed.
        AssertUnwindSafe(self.admit(request, slot)).catch_unwind().await.map_err(|_| {
            BatchFailure::elsewhere(Failure::new(
                FailureKind::CommitUnknown,
                "the job panicked outside its handler",
            ))
        })?
    }

    async fn admit(&self, request: BatchRequest<'_>, slot: Slot<'_>) -> BatchResult {
        // A rescue calls no handler. It must not wait for handlers, or for a suspect that may crash the process.
        if let Task::Store { .. } = request.batch.task {
            let result = self.attempt(request, &Connections::of(&self.context.pool)).await;
            self.waiting.added.notify_one();
            return result;
        }
        let suspect = request.crashes.filter(|crashes| crashes.is_isolated()).map(Suspect::new);
        let crashes = suspect.as_ref().map(|suspect| suspect as &dyn CrashStore).or(request.crashes);
        let request = BatchRequest { crashes, ..request };
        let admission = async {
            let (slot, permit) =
                Permit::acquire(suspect.as_ref(), self.context.resources.acquire(slot)).await;
            // An external call holds no lock.
            let is_call = self.consumer.options().lease.is_some();
            let writer = if is_call { None } else { self.context.resources.writer().await };
            (slot, permit, writer)
        };
        let (_slot, permit, _writer) = tokio::select! {
            biased;
            admitted = admission => admitted,
            () = stopped(request.cancel.clone()) => {
                return Err(BatchFailure::elsewhere(Failure::cancelled(CancelCause::Interrupted, "cancelled before it began")));
            }
        };
        // Another batch that waits for a slot would get it before the next message.
        let alone = (request.batch.next.strong_count() > 0
            && !matches!(slot, Slot::Reserved)
            && self.context.resources.is_contended())
        .then(|| Batch { next: Weak::new(), ..request.batch.clone() });
        let request = BatchRequest { batch: alone.as_ref().unwrap_or(request.batch), ..request };
        let result = permit.run(self.attempt(request, &self.connections)).await;
        if result.as_ref().is_ok_and(|done| done.dispositions.contains(&Disposition::Applied)) {
            self.waiting.has_applied.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Runs a batch's transaction inside its crash marker.
    async fn attempt(&self, request: BatchRequest<'_>, connections: &Connections<DB>) -> BatchResult {
        let BatchRequest { messages, batch, span, crashes, cancel, .. } = request;
        if let Some(crashes) = crashes {
            until_abandoned(cancel, crashes.mark()).await.map_err(BatchFailure::elsewhere)?;
        }
        let pool = &self.context.pool;
        let is_suspect = crashes.is_some_and(CrashStore::is_isolated) && matches!(batch.task, Task::Apply);
        // A lost marker costs this build one more crash.
        let marker = if is_suspect {
            until_abandoned(cancel, BuildMarker::write(pool, self.id).boxed()).await.ok()
        } else {
            None
        };
        let remove_marker = || async move {
            if let Some(marker) = marker
                && let Err(error) = until_abandoned(cancel, marker.remove(pool).boxed()).await
            {
                debug!(%error, "failed to clear a crash marker");
            }
        };
        let running = self.consumer.run(connections, messages, batch, Box::pin(stopped(cancel.clone())));
        let excused = async {
            if let Some(crashes) = crashes {
                stopped(self.context.stopping.clone()).await;
                if let Err(error) = crashes.excuse().await {
                    debug!(%error, "failed to clear a crash marker");
                }
                remove_marker().await;
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = running.instrument(span.clone()) => result,
            never = excused => never,
        };
        if let Some(crashes) = crashes
            && let Err(error) = until_abandoned(cancel, crashes.unmark(&result)).await
        {
            debug!(%error, "failed to clear a crash marker");
        }
        remove_marker().await;
        result
    }
}
