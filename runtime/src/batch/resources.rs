//! What the batches of one worker share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use sqlx::Pool;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::calls::WorkerCalls;
use super::delayed_writes::DelayedWrites;
use super::writer::{SingleWriter, WriterPermit};
use crate::context::lock;
use handstamp_inbox::api::Store;
use handstamp_inbox::transaction::{Connections, SharedPool};
use handstamp_ops::report::{BatchReporter, BatchSource, Reporters};

/// Whose connection a batch uses.
#[derive(Clone, Copy)]
pub(crate) enum Slot<'a> {
    /// The one that its Kafka group or queue has to itself, or else a shared one.
    Live(&'a Semaphore),
    /// One that live and waiting messages share.
    Waiting,
    /// The same, but retries that keep failing get at most half of them, however many consumers have some.
    Failing,
    /// One that is reserved for the consumer's `workers`. An external call takes its slots statement by statement instead.
    Reserved,
}

pub(crate) struct BatchResources<DB: Store> {
    /// One cache for all sources, so that waiting messages can use what an idle source does not.
    pub(crate) connections: Connections<DB>,
    /// Keeps the cache known to the pool's other users.
    _pool: Arc<SharedPool>,
    pub(super) slots: Arc<Semaphore>,
    failing_slots: Semaphore,
    /// Has one more reference for each batch that waits for a slot.
    waiters: Arc<()>,
    writer: SingleWriter,
    waiting: Mutex<BTreeMap<&'static str, Arc<WaitingWork>>>,
    calls: Mutex<BTreeMap<&'static str, Arc<WorkerCalls>>>,
}

/// What a consumer's sources share about its waiting messages.
pub(crate) struct WaitingWork {
    pub(crate) reporter: Arc<BatchReporter>,
    /// Signals that this process has stored messages or made them due.
    pub(crate) added: Notify,
    /// Whether more are ready than the worker will run soon.
    pub(crate) has_backlog: AtomicBool,
    /// Whether the handler has applied a message since the last lease.
    pub(crate) has_applied: AtomicBool,
    /// How many redelivered messages were rescued since the last lease.
    pub(crate) suspects: AtomicUsize,
    /// When a successful retry may next bring the others forward.
    pub(super) retry_all_at: Mutex<Instant>,
    /// From all the consumer's sources.
    pub(crate) delayed_writes: DelayedWrites,
}

impl<DB: Store> BatchResources<DB> {
    pub(crate) fn new(pool: &Pool<DB>, slots: usize) -> Self {
        let (connections, shared) = (Connections::keeping(pool), SharedPool::of(pool));
        shared.add_cache(&connections);
        Self {
            connections,
            _pool: shared,
            slots: Arc::new(Semaphore::new(slots)),
            writer: SingleWriter::new(),
            failing_slots: Semaphore::new((slots / 2).max(1)),
            waiters: Arc::default(),
            waiting: Mutex::default(),
            calls: Mutex::default(),
        }
    }

    pub(super) async fn acquire<'a>(&'a self, slot: Slot<'a>) -> [Option<SemaphorePermit<'a>>; 2] {
        let _waiting = Arc::clone(&self.waiters);
        match slot {
            Slot::Live(own) => tokio::select! {
                biased;
                own = own.acquire() => [own.ok(), None],
                shared = self.slots.acquire() => [None, shared.ok()],
            },
            Slot::Waiting => [None, self.slots.acquire().await.ok()],
            Slot::Failing => [self.failing_slots.acquire().await.ok(), self.slots.acquire().await.ok()],
            Slot::Reserved => [None, None],
        }
    }

    pub(super) fn is_contended(&self) -> bool {
        Arc::strong_count(&self.waiters) > 1
    }

    /// Waits for the right to write, if the database has only one writer.
    pub(crate) async fn writer(&self) -> Option<WriterPermit<'_>> {
        if DB::WRITERS == 1 { Some(self.writer.acquire().await) } else { None }
    }

    /// Returns the supervisor that a consumer's sources share, which is `new` for the first.
    pub(super) fn calls(&self, consumer: &'static str, new: WorkerCalls) -> Arc<WorkerCalls> {
        Arc::clone(lock(&self.calls).entry(consumer).or_insert_with(|| Arc::new(new)))
    }

    pub(super) fn waiting(&self, consumer: &'static str, reporters: &Reporters) -> Arc<WaitingWork> {
        Arc::clone(lock(&self.waiting).entry(consumer).or_insert_with(|| {
            Arc::new(WaitingWork {
                reporter: reporters.reporter(consumer, BatchSource::Database),
                added: Notify::new(),
                has_backlog: AtomicBool::default(),
                has_applied: AtomicBool::default(),
                suspects: AtomicUsize::default(),
                retry_all_at: Mutex::new(Instant::now()),
                delayed_writes: DelayedWrites::default(),
            })
        }))
    }
}
