//! Handler results, stored for callers that resubmit a message. A result is returned only while the key that was
//! claimed with it is retained, and never for a different payload.

use sqlx::{Database, Pool};

use super::Store;
use super::consumers::ConsumerId;
use super::sweep::ProcessedAt;
use super::transaction::{acquire, within};
use crate::failure::Failure;
use handstamp_flow::Fingerprint;

/// The number of results deleted per statement.
const BATCH: u32 = 10_000;

/// Returns the stored JSON result for a key.
///
/// # Errors
/// `Environment`.
pub async fn read<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    key: &[u8],
    fingerprint: Fingerprint,
) -> Result<Option<String>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::read_result(&mut connection, consumer, key, fingerprint))
        .await
        .map_err(|error| Failure::environment("reading a stored result", error))
}

/// Deletes the results of pruned keys. Only logs a failure: a result is unreadable without its key, and the next sweep
/// deletes it.
pub async fn forget<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId, forgotten_before: Option<ProcessedAt>) {
    if let Some(before) = forgotten_before
        && let Err(failure) = forget_before(pool, consumer, before).await
    {
        tracing::warn!("failed to prune the stored results of expired keys: {failure}");
    }
}

async fn forget_before<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    before: ProcessedAt,
) -> Result<(), Failure> {
    loop {
        let mut connection = acquire(pool).await?;
        let forgotten = DB::forget_results(&mut connection, consumer, before, BATCH);
        let forgotten = within(DB::STATEMENT_TIMEOUT, forgotten)
            .await
            .map_err(|error| Failure::environment("pruning stored results", error))?;
        if forgotten < u64::from(BATCH) {
            return Ok(());
        }
    }
}

/// The SQL for stored results.
pub trait ResultStore: Database {
    /// Writes the result for a claimed key, replacing any left from a pruned claim. Returns `false` if the key is not
    /// in the inbox.
    fn write_result(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
        result: &str,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns a stored result, if its key is in the inbox and has no conflicting fingerprint.
    fn read_result(
        connection: &mut Self::Connection,
        consumer: &str,
        key: &[u8],
        fingerprint: Fingerprint,
    ) -> impl Future<Output = sqlx::Result<Option<String>>> + Send;

    /// Deletes up to `limit` results of messages applied before `before`, and returns their count.
    fn forget_results(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        before: ProcessedAt,
        limit: u32,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;
}
