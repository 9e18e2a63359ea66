//! The audit log of operator actions. Each entry is written in the transaction that performs the action.

use serde_json::Value;
use sqlx::Pool;
use sqlx::error::DatabaseError;

use super::{Dialect, Syntax, Timed as _, acquire, id_sequences, sql};
use crate::failure::Failure;

/// Writes an audit entry in an open transaction. `details` must be a JSON object.
///
/// A trigger recognises the actions that belong in [`key_history`](crate::consumers::key_history), so their names are stored data.
pub async fn record<DB: Dialect>(
    connection: &mut DB::Connection,
    action: &str,
    consumer: Option<&str>,
    details: &Value,
) -> Result<(), Failure> {
    id_sequences::repair_on::<DB>(connection).timed::<DB>("writing the audit log").await?;
    sql("
        INSERT INTO handstamp.audit (operator, action, consumer, details) VALUES ($1, $2, $3, $4)")
    .bind(operator())
    .bind(action)
    .bind(consumer)
    .bind(details.to_string())
    .execute(connection)
    .timed::<DB>("writing the audit log")
    .await
    .map(drop)
}

/// Returns whether PostgreSQL refuses this role's entries, and so every change that an operator can make.
pub async fn is_read_only<DB: Dialect>(pool: &Pool<DB>) -> bool {
    let Ok(mut connection) = acquire(pool).await else { return false };
    let probe = "INSERT INTO handstamp.audit (operator, action, details) SELECT '', '', '' WHERE false";
    let is_refusal = |error: sqlx::Error| {
        error
            .as_database_error()
            .and_then(DatabaseError::code)
            .is_some_and(|code| matches!(&*code, "42501" | "25006"))
    };
    match DB::SYNTAX {
        Syntax::Postgres => sql(probe).execute(&mut *connection).await.is_err_and(is_refusal),
        Syntax::Sqlite => false,
    }
}

/// Returns `user@host` for the operating system user who runs this process, or who started it with `sudo`.
fn operator() -> String {
    let user = std::env::var("SUDO_USER").ok().filter(|user| !user.is_empty());
    let user = user.or_else(|| whoami::username().ok());
    format!("{}@{}", user.as_deref().unwrap_or("unknown"), hostname())
}

/// Returns the name of this machine.
pub fn hostname() -> String {
    whoami::hostname().unwrap_or_else(|_| "unknown".to_owned())
}
