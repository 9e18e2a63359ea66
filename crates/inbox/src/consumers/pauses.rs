//! Paused and slowed consumers. Every worker polls the pauses, so one covers all processes. Both states outlast a restart.

use std::collections::BTreeMap;

use serde_json::json;
use sqlx::Pool;

use crate::compact::CollectTree as _;
use crate::db::{self, ConsumerId, Timed as _, acquire, audit, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::error::storable;
use handstamp_flow::Build;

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

/// Returns the slowed consumers, each with the build that failed.
pub async fn slowed<DB: TransactionStore>(pool: &Pool<DB>) -> Result<BTreeMap<ConsumerId, Build>, Failure> {
    let slowed: Vec<(i16, i64)> =
        sql("SELECT id, slowed_build FROM handstamp.consumers WHERE slowed_build IS NOT NULL")
            .fetch_all(&mut *acquire(pool).await?)
            .timed::<DB>("reading which consumers are slowed")
            .await?;
    Ok(slowed.into_iter().map(|(id, build)| (ConsumerId(id), Build(build))).collect_map())
}

/// Records that a build's workers have slowed a consumer, or that one of them has succeeded since.
pub async fn set_slowed<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    build: Build,
    is_slowed: bool,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("UPDATE handstamp.consumers SET slowed_build = CASE WHEN $3 THEN $2 END WHERE id = $1 AND ($3 OR slowed_build = $2)")
        .bind(consumer.0)
        .bind(build.0)
        .bind(is_slowed)
        .execute(transaction.connection())
        .timed::<DB>("recording that a consumer is slowed")
        .await?;
    transaction.commit().await
}

/// Pauses a consumer for a reason, or resumes it at full speed. Returns `false` if it already was in that state.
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
        UPDATE handstamp.consumers SET paused = $2, slowed_build = CASE WHEN $2 IS NOT NULL THEN slowed_build END
        WHERE id = $1 AND CASE WHEN $2 IS NULL THEN paused IS NOT NULL OR slowed_build IS NOT NULL ELSE paused IS NULL END")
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
