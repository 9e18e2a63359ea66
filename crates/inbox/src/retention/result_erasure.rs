//! Erases stored results. Their keys stay, so a resubmitted message is still a duplicate.

use serde_json::json;
use sqlx::Pool;

use super::results::{BATCH, CallerHash, delete_batch};
use crate::db::{Consumer, ConsumerId, Timed as _, acquire, audit, sql};
use crate::failure::Failure;
use crate::keys::ProcessedAt;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// Selects results of one consumer.
#[derive(Clone, Debug)]
pub enum ResultSelection {
    /// The result of the key with this stored form.
    Key(Vec<u8>),
    /// The results of keys that were processed before this time.
    Before(ProcessedAt),
    /// The replies to one caller.
    Caller(CallerHash),
    /// The results that name no caller.
    WithoutCaller,
}

/// Counts the selected results.
pub async fn count<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    selection: &ResultSelection,
) -> Result<u64, Failure> {
    let statement = match selection {
        ResultSelection::Key(key) => {
            sql::<DB>("SELECT count(*) FROM handstamp.results WHERE consumer = $1 AND event_key = $2")
                .bind(consumer.0)
                .bind(key.as_slice())
        }
        ResultSelection::Before(before) => {
            sql::<DB>("SELECT count(*) FROM handstamp.results WHERE consumer = $1 AND at < $2")
                .bind(consumer.0)
                .bind(before.0)
        }
        ResultSelection::Caller(caller) => {
            sql::<DB>("SELECT count(*) FROM handstamp.results WHERE consumer = $1 AND caller = $2")
                .bind(consumer.0)
                .bind(&caller.0[..])
        }
        ResultSelection::WithoutCaller => {
            sql::<DB>("SELECT count(*) FROM handstamp.results WHERE consumer = $1 AND caller IS NULL")
                .bind(consumer.0)
        }
    };
    let found: i64 =
        statement.fetch_one(&mut *acquire(pool).await?).timed::<DB>("counting stored results").await?;
    Ok(found.unsigned_abs())
}

/// Returns when the newest result without a caller was stored.
pub async fn last_without_caller<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Option<ProcessedAt>, Failure> {
    // Ordering by `caller` selects its index.
    let at = sql(
        "SELECT at FROM handstamp.results WHERE consumer = $1 AND caller IS NULL ORDER BY caller DESC, at DESC LIMIT 1",
    )
    .bind(consumer.0)
    .fetch_optional(&mut *acquire(pool).await?)
    .timed::<DB>("reading stored results")
    .await?;
    Ok(at.map(ProcessedAt))
}

/// Deletes the selected results, and returns their number.
///
/// Each batch commits with an audit entry. That omits the key or the caller, which it would outlive.
/// After an error, earlier batches stay deleted, and retrying is safe.
pub async fn erase<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    selection: &ResultSelection,
) -> Result<u64, Failure> {
    let mut erased = 0;
    loop {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let deleted = match selection {
            ResultSelection::Key(key) => {
                sql("DELETE FROM handstamp.results WHERE consumer = $1 AND event_key = $2")
                    .bind(consumer.id.0)
                    .bind(key.as_slice())
                    .execute(connection)
                    .timed::<DB>("deleting a stored result")
                    .await?
            }
            ResultSelection::Before(before) => delete_batch::<DB>(connection, consumer.id, *before).await?,
            ResultSelection::Caller(caller) => {
                sql("DELETE FROM handstamp.results WHERE consumer = $1 AND event_key IN (
                         SELECT event_key FROM handstamp.results WHERE consumer = $1 AND caller = $2 LIMIT $3)")
                .bind(consumer.id.0)
                .bind(&caller.0[..])
                .bind(i64::from(BATCH))
                .execute(connection)
                .timed::<DB>("deleting stored results")
                .await?
            }
            ResultSelection::WithoutCaller => {
                sql("DELETE FROM handstamp.results WHERE consumer = $1 AND event_key IN (
                         SELECT event_key FROM handstamp.results WHERE consumer = $1 AND caller IS NULL LIMIT $2)")
                .bind(consumer.id.0)
                .bind(i64::from(BATCH))
                .execute(connection)
                .timed::<DB>("deleting stored results")
                .await?
            }
        };
        if deleted > 0 {
            let details = json!({ "results": deleted });
            audit::record::<DB>(connection, "erase-results", Some(&consumer.name), &details).await?;
        }
        transaction.commit().await?;
        erased += deleted;
        // A concurrent sweep can shorten a batch.
        if deleted < u64::from(BATCH) && count(pool, consumer.id, selection).await? == 0 {
            return Ok(erased);
        }
    }
}
