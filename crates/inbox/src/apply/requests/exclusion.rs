//! Turns away the copies of a running request. Each would otherwise hold a connection while it waits for the key.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::Pool;

use crate::api::Store;
use crate::failure::{CancelCause, Failure};
use crate::retention::results;
use crate::server;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The requests that wait for a connection.
pub(super) static WAITING: Requests = Requests::new();
/// The requests that have no stored reply and are being applied. SQLite has no lock that would exclude their copies.
pub(super) static RUNNING: Requests = Requests::new();

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestId {
    database: String,
    consumer: &'static str,
    pub(super) key: Vec<u8>,
}

impl RequestId {
    pub(super) fn new<DB: Store>(pool: &Pool<DB>, consumer: &'static str, key: Vec<u8>) -> Self {
        Self { database: server::address(pool), consumer, key }
    }
}

/// A set of this process's requests.
pub(super) struct Requests(Mutex<BTreeSet<RequestId>>);

impl Requests {
    const fn new() -> Self {
        Self(Mutex::new(BTreeSet::new()))
    }

    pub(super) fn contains(&self, id: &RequestId) -> bool {
        self.lock().contains(id)
    }

    /// Adds a request until the entry is dropped. Returns `None` if a copy is in the set.
    pub(super) fn enter<'a>(&'a self, id: &'a RequestId) -> Option<RequestEntry<'a>> {
        let is_first = self.lock().insert(id.clone());
        is_first.then(|| RequestEntry(self, id))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<RequestId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct RequestEntry<'a>(&'a Requests, &'a RequestId);

impl Drop for RequestEntry<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(self.1);
    }
}

/// Waits for the requests that this process is applying now. No server waits for those whose clients have left.
pub async fn until_finished<DB: Store>(pool: &Pool<DB>) {
    let database = server::address(pool);
    let running: Vec<_> = RUNNING.lock().iter().filter(|id| id.database == database).cloned().collect();
    while running.iter().any(|id| RUNNING.contains(id)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, thiserror::Error)]
#[error("a request with this key is in progress")]
pub(super) struct InProgress;

/// Excludes other processes' copies until the transaction ends.
pub(crate) async fn lock<DB: Store>(
    connection: &mut DB::Connection,
    consumer: &str,
    key: &[u8],
) -> Result<(), Failure> {
    if results::try_lock::<DB>(connection, consumer, key).await? {
        Ok(())
    } else {
        Err(Failure::cancelled(CancelCause::RequestInProgress, InProgress))
    }
}
