//! The audit log of operator actions. Each entry is written in the transaction that performs the action.

use serde_json::Value;
use sqlx::Database;

use super::Store;
use super::transaction::within;
use crate::failure::Failure;

/// One action in the audit log.
#[derive(Clone, Copy, Debug)]
pub struct AuditEntry<'a> {
    /// The command, such as `dlq drop`.
    pub action: &'a str,
    /// The affected consumer.
    pub consumer: Option<&'a str>,
    /// The action's details, as a JSON object.
    pub details: &'a str,
}

/// Writes an audit entry in an open transaction. `details` must be a JSON object.
///
/// # Errors
/// `Environment`.
pub async fn record<DB: Store>(
    connection: &mut DB::Connection,
    action: &str,
    consumer: Option<&str>,
    details: &Value,
) -> Result<(), Failure> {
    let intervention = AuditEntry { action, consumer, details: &details.to_string() };
    within(DB::STATEMENT_TIMEOUT, DB::record(connection, &intervention))
        .await
        .map_err(|error| Failure::environment("writing the audit log", error))
}

/// Returns `user@host` for the operating system user who runs this process.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn operator() -> String {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let user = variable("SUDO_USER").or_else(|| variable("USER")).or_else(|| variable("LOGNAME"));
    format!("{}@{}", user.as_deref().unwrap_or("unknown"), hostname())
}

/// Returns the name of this machine.
pub fn hostname() -> String {
    let host = std::env::var("HOSTNAME").ok().filter(|name| !name.is_empty()).or_else(|| {
        let name = std::fs::read_to_string("/etc/hostname").ok()?;
        Some(name.trim().to_owned())
    });
    host.unwrap_or_else(|| "unknown".to_owned())
}

/// The SQL for the audit log.
pub trait AuditStore: Database {
    /// Inserts an audit entry.
    fn record(
        connection: &mut Self::Connection,
        intervention: &AuditEntry<'_>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
