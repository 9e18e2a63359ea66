//! Turns away the copies of a running request. Each would otherwise hold a connection while it waits for the key.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use sqlx::Pool;

use crate::failure::{Failure, FailureKind};
use crate::store::{Store, results, server};

/// A database's address, a consumer and a key.
type RequestId = (String, &'static str, Vec<u8>);

static RUNNING: Mutex<BTreeSet<RequestId>> = Mutex::new(BTreeSet::new());

/// Excludes copies within this process, which SQLite has no lock for.
pub(super) struct RunningRequest(RequestId);

impl RunningRequest {
    pub(super) fn start<DB: Store>(pool: &Pool<DB>, consumer: &'static str, key: &[u8]) -> Option<Self> {
        let id = (server::address(pool), consumer, key.to_vec());
        let is_first = RUNNING.lock().unwrap_or_else(PoisonError::into_inner).insert(id.clone());
        is_first.then(|| Self(id))
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        RUNNING.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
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
        Err(Failure::new(FailureKind::Cancelled, InProgress))
    }
}
