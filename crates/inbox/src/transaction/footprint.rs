//! Reads what handlers wrote, from inside their transaction, so that `testing::torture` can compare runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use super::TransactionStore;
use crate::db::Dialect;

/// The SQL for reading a footprint.
pub trait FootprintStore: Dialect {
    /// Returns a count that rises with each row that this connection writes, also in the inbox's tables.
    fn count_changes(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<i64>> + Send;

    /// Starts observing the open transaction.
    fn start_footprint(
        connection: &mut Self::Connection,
        footprint: &mut Footprint,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds the open transaction's writes.
    fn extend_footprint(
        connection: &mut Self::Connection,
        footprint: &mut Footprint,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}

/// A row's values by column, without timestamps.
pub type Row = serde_json::Map<String, serde_json::Value>;

/// The combined writes of one or more transactions to the application's tables.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    /// The current rows by table: those that the transactions wrote, where the database can tell.
    pub rows: BTreeMap<String, Vec<Row>>,
    /// The number of deleted rows by table, if `rows` does not show deletions.
    pub deleted: BTreeMap<String, i64>,
    /// The ids of the transactions and their subtransactions.
    pub writers: BTreeSet<String>,
    /// How many rows the handlers wrote, including their events, jobs and timers.
    pub changes: i64,
    /// Whether only `changes` is recorded.
    pub is_count: bool,
}

/// Holds a footprint while one is being recorded. A failed read ends the recording; the guard then reports whatever is
/// wrong with the transaction.
#[derive(Debug, Default)]
pub struct FootprintRecorder(Mutex<Option<Footprint>>);

impl FootprintRecorder {
    pub fn replace(&self, footprint: Option<Footprint>) -> Option<Footprint> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), footprint)
    }

    /// Returns a transaction's working copy, if a footprint is being recorded.
    pub async fn start<DB: TransactionStore>(&self, connection: &mut DB::Connection) -> Option<Footprint> {
        let mut footprint = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        footprint.changes -= Box::pin(DB::count_changes(connection)).await.ok()?;
        if !footprint.is_count {
            Box::pin(DB::start_footprint(connection, &mut footprint)).await.ok()?;
        }
        Some(footprint)
    }

    pub async fn finish<DB: TransactionStore>(
        &self,
        connection: &mut DB::Connection,
        mut footprint: Footprint,
    ) {
        let read = Box::pin(async {
            footprint.changes += DB::count_changes(connection).await?;
            if footprint.is_count { Ok(()) } else { DB::extend_footprint(connection, &mut footprint).await }
        })
        .await;
        self.replace(
            read.inspect_err(|error| {
                tracing::warn!("failed to read what the handler wrote: {}", crate::failure::describe(error));
            })
            .ok()
            .map(|()| footprint),
        );
    }
}
