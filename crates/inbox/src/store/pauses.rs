//! Paused consumers. Every worker polls this state, so a pause covers all processes and outlasts a restart.

use std::collections::BTreeMap;

use serde_json::json;
use sqlx::Pool;

use super::consumers::{self, ConsumerId};
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Store, audit};
use crate::failure::{Failure, storable};

/// The reason that the CLI and the console store.
pub const BY_OPERATOR: &str = "an operator paused it";

/// Returns the paused consumers, each with the reason.
///
/// # Errors
/// `Environment`.
pub async fn list<DB: Store>(pool: &Pool<DB>) -> Result<BTreeMap<ConsumerId, String>, Failure> {
    let paused = within(DB::STATEMENT_TIMEOUT, DB::paused(&mut *acquire(pool).await?)).await;
    let paused = paused.map_err(|error| Failure::environment("reading which consumers are paused", error))?;
    Ok(paused.into_iter().map(|(id, reason)| (ConsumerId(id), reason)).collect())
}

/// Pauses a consumer for a reason, or resumes it. Returns `false` if it already was in that state.
///
/// # Errors
/// `Configuration` if there is no such consumer; `Environment` or `CommitUnknown`.
pub async fn set<DB: Store>(pool: &Pool<DB>, name: &str, reason: Option<&str>) -> Result<bool, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let (id, reason) = (consumers::find::<DB>(connection, name).await?.id, reason.map(storable));
    let changed = within(DB::STATEMENT_TIMEOUT, DB::set_paused(connection, id, reason.as_deref()))
        .await
        .map_err(|error| Failure::environment("pausing or resuming the consumer", error))?;
    if changed {
        let action = if reason.is_some() { "consumers pause" } else { "consumers resume" };
        audit::record::<DB>(connection, action, Some(name), &json!({ "reason": reason })).await?;
    }
    transaction.commit().await.map(|()| changed)
}
