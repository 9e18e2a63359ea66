//! Records which consumers have run with `mode = upsert`, and so have applied events without storing their keys.
//!
//! The record is an audit entry, because a new column in `consumers` would have to wait for every running handler.

use serde_json::json;
use sqlx::Pool;

use crate::db::{Timed as _, acquire, audit, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// The entry's action.
pub(super) const UPSERT: &str = "upsert";

/// Records that a worker runs the consumer with `mode = upsert`. Removing the option later does not clear this.
pub async fn record<DB: TransactionStore>(pool: &Pool<DB>, consumer: &str) -> Result<(), Failure> {
    let is_recorded =
        sql("SELECT EXISTS (SELECT 1 FROM handstamp.audit WHERE consumer = $1 AND action = $2)")
            .bind(consumer)
            .bind(UPSERT)
            .fetch_one(&mut *acquire(pool).await?)
            .timed::<DB>("registering the consumer")
            .await?;
    if is_recorded {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    audit::record::<DB>(transaction.connection(), UPSERT, Some(consumer), &json!({})).await?;
    transaction.commit().await
}
