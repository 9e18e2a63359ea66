//! Tells the code that writes an event which Kafka cluster its worker uses.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use sqlx::Pool;

use crate::server;
use crate::transaction::TransactionStore;

/// The workers of this process that relay to Kafka. It is global because `apply` has no worker.
static WORKERS: RwLock<Vec<WritingWorker>> = RwLock::new(Vec::new());

/// The databases in which this process has written an event without knowing its cluster.
static UNATTRIBUTED: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

struct WritingWorker {
    database: String,
    consumers: Vec<&'static str>,
    /// Whether one of those or its `Outbox` can publish.
    can_publish: bool,
    writer: Weak<EventWriter>,
}

/// What a worker's handlers, its `Outbox` and its relay share.
#[derive(Debug, Default)]
pub struct EventWriter {
    /// The cluster's id, or its address until that is known. `None` without Kafka.
    cluster: RwLock<Option<Arc<str>>>,
    has_published: AtomicBool,
}

impl EventWriter {
    pub fn set_cluster(&self, name: &str) {
        *self.cluster.write().unwrap_or_else(PoisonError::into_inner) = Some(name.into());
    }

    /// Records that an event is being written, and returns the cluster that it names.
    pub fn publish(&self) -> Option<Arc<str>> {
        self.has_published.store(true, Ordering::Relaxed);
        self.cluster.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn has_published(&self) -> bool {
        self.has_published.load(Ordering::Relaxed)
    }

    /// Returns whether this process has written an event that this writer's relay may have to send.
    pub fn needs_relay<DB: TransactionStore>(&self, pool: &Pool<DB>) -> bool {
        self.has_published()
            || UNATTRIBUTED.read().unwrap_or_else(PoisonError::into_inner).contains(&server::address(pool))
    }

    /// Makes this the writer of these consumers, for as long as it exists.
    pub fn register<DB: TransactionStore>(
        self: &Arc<Self>,
        pool: &Pool<DB>,
        consumers: Vec<&'static str>,
        can_publish: bool,
    ) {
        let mut workers = WORKERS.write().unwrap_or_else(PoisonError::into_inner);
        workers.retain(|worker| worker.writer.strong_count() > 0);
        workers.push(WritingWorker {
            database: server::address(pool),
            consumers,
            can_publish,
            writer: Arc::downgrade(self),
        });
    }

    /// Records that a consumer is writing an event, and returns the cluster that it names. That is the cluster of the
    /// latest worker with this consumer, or else of the database's only worker that can publish, or of its only one.
    pub(crate) fn publish_for<DB: TransactionStore>(pool: &Pool<DB>, consumer: &str) -> Option<Arc<str>> {
        let (database, workers) =
            (server::address(pool), WORKERS.read().unwrap_or_else(PoisonError::into_inner));
        let local = || {
            workers.iter().filter(|worker| worker.database == database && worker.writer.strong_count() > 0)
        };
        let only = |is_wanted: fn(&&WritingWorker) -> bool| {
            local().find(is_wanted).filter(|_| local().filter(is_wanted).count() == 1)
        };
        let own = local().rfind(|worker| worker.consumers.contains(&consumer));
        let worker = own.or_else(|| only(|worker| worker.can_publish)).or_else(|| only(|_| true));
        let cluster = worker.and_then(|worker| worker.writer.upgrade()?.publish());
        if cluster.is_none() {
            UNATTRIBUTED.write().unwrap_or_else(PoisonError::into_inner).insert(database);
        }
        cluster
    }
}
