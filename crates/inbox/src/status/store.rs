//! The statements of the reports that differ between databases.

use uuid::Uuid;

use super::heartbeats::MessageCounts;
use super::inbox_stats::KeyCount;
use crate::db::ConsumerId;
use crate::transaction::TransactionStore;

/// The SQL for heartbeats and statistics.
pub trait StatusStore: TransactionStore {
    /// Atomically replaces a heartbeat and adds the growth of its totals to the current activity bucket.
    fn write_heartbeats(
        connection: &mut Self::Connection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds to the current activity bucket.
    fn add_activity(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Counts each consumer's keys. The flag is `true` for exact counts, and `false` for estimates from about `pages`
    /// pages.
    fn key_counts(
        connection: &mut Self::Connection,
        pages: u32,
    ) -> impl Future<Output = sqlx::Result<(bool, Vec<KeyCount>)>> + Send;
}
