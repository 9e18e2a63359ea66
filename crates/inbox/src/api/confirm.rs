//! Lets a provider's webhook confirm an external call.

use super::follow_up::AsTransaction;
use crate::calls;

/// Records that the call with this idempotency key took effect, if and only if `transaction` commits. Returns whether such a
/// call is open.
///
/// A provider's webhook may report success before the calling process learns of it. If that process crashed, the
/// message is then applied without another call and without the statements that its handler would have recorded.
/// Perform those writes in the same transaction.
///
/// ```no_run
/// # async fn f(conn: &mut sqlx::PgConnection, event: &serde_json::Value) -> sqlx::Result<()> {
/// if let Some(key) = event["data"]["object"]["metadata"]["idempotency_key"].as_str() {
///     handstamp::confirm_call(conn, key).await?;
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
/// Fails if the database does.
pub async fn confirm_call<C: AsTransaction>(
    transaction: &mut C,
    idempotency_key: &str,
) -> sqlx::Result<bool> {
    calls::confirm(&mut *transaction.session(), idempotency_key).await
}
