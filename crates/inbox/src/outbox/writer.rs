//! Tells the code that writes an event which Kafka cluster its worker uses.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use sqlx::Pool;

use crate::server;
use crate::transaction::TransactionStore;

/// The workers of this process that relay to Kafka. It is global because `apply` has no worker.
static WORKERS: RwLock<Vec<WritingWorker>> = RwLock::new(Vec::new());

struct WritingWorker {
    database: String,
    consumers: Vec<&'static str>,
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

    /// Makes this the writer of these consumers, for as long as it exists.
    pub fn register<DB: TransactionStore>(self: &Arc<Self>, pool: &Pool<DB>, consumers: Vec<&'static str>) {
        let mut workers = WORKERS.write().unwrap_or_else(PoisonError::into_inner);
        workers.retain(|worker| worker.writer.strong_count() > 0);
        workers.push(WritingWorker {
            database: server::address(pool),
            consumers,
            writer: Arc::downgrade(self),
        });
    }

    /// Returns the writer of the latest worker that has this consumer, or else of the database's only worker.
    pub(crate) fn of<DB: TransactionStore>(pool: &Pool<DB>, consumer: &str) -> Option<Arc<Self>> {
        let (database, workers) =
            (server::address(pool), WORKERS.read().unwrap_or_else(PoisonError::into_inner));
        let local = || {
            workers.iter().filter(|worker| worker.database == database && worker.writer.strong_count() > 0)
        };
        let own = local().rfind(|worker| worker.consumers.contains(&consumer));
        own.or_else(|| local().next().filter(|_| local().count() == 1))?.writer.upgrade()
    }
}
