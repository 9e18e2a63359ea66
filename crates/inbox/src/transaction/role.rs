//! Lets a handler take a role that has no privileges on the inbox.
//!
//! Switching roles costs round trips, so a transaction does it only after `Inbox::save_role`.

use super::claim::ClaimStore;

/// Whose role a transaction's next statements run under.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The role that the transaction began with.
    Worker,
    /// The role that the handler last had.
    Handler,
}

/// The SQL for switching roles.
pub trait RoleStore: ClaimStore {
    /// Saves the current role as the worker's.
    fn save_role(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Switches to a role. Does nothing if no role was saved.
    fn use_role(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        role: Role,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
