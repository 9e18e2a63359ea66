//! Paused consumers. Every worker polls this state, so a pause covers all processes and outlasts a restart.

use std::collections::BTreeMap;

use serde_json::json;
use sqlx::Pool;

use crate::compact::CollectTree as _;
use crate::db::{self, ConsumerId, Timed as _, acquire, audit, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::error::storable;

/// The reason that the CLI and the console store.
pub const BY_OPERATOR: &str = "an operator paused it";

/// Returns the paused consumers, each with the reason.
pub async fn list<DB: TransactionStore>(pool: &Pool<DB>) -> Result<BTreeMap<ConsumerId, String>, Failure> {
    let paused: Vec<(i16, String)> =
        sql("SELECT id, paused FROM handstamp.consumers WHERE paused IS NOT NULL")
            .fetch_all(&mut *acquire(pool).await?)
            .timed::<DB>("reading which consumers are paused")
            .await?;
    Ok(paused.into_iter().map(|(id, reason)| (ConsumerId(id), reason)).collect_map())
}

/// Pauses a consumer for a reason, or resumes it. Returns `false` if it already was in that state.
///
/// # Errors
/// `Configuration` if there is no such consumer; `Environment` or `CommitUnknown`.
pub async fn set<DB: TransactionStore>(
    pool: &Pool<DB>,
    name: &str,
    reason: Option<&str>,
) -> Result<bool, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let (id, reason) = (db::consumer::find::<DB>(connection, name).await?.id, reason.map(storable));
    let changed = sql("
        UPDATE handstamp.consumers SET paused = $2 WHERE id = $1 AND (paused IS NULL) <> ($2 IS NULL)")
    .bind(id.0)
    .bind(reason.as_deref())
    .execute(connection)
    .timed::<DB>("pausing or resuming the consumer")
    .await?
        == 1;
    if changed {
        let action = if reason.is_some() { "consumers pause" } else { "consumers resume" };
        audit::record::<DB>(connection, action, Some(name), &json!({ "reason": reason })).await?;
    }
    transaction.commit().await.map(|()| changed)
}
