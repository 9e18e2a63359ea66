use sqlx::{PgConnection, Postgres};

use super::TransactionState;
use crate::db::schema::{query, query_scalar};
use crate::transaction::role::{Role, RoleStore};

/// Restores the handler's role. The name is saved in a setting, so it never appears in SQL text.
pub(super) const USE_HANDLER_ROLE: &str =
    "SELECT set_config('role', current_setting('handstamp.handler_role'), true)";
/// Sets the session's role too, so that a handler's `SET ROLE` without `LOCAL` does not stay on the connection. In the
/// application's transaction it must not, because the saved role may be a local one.
const USE_WORKER_ROLE: &str = "
WITH handler AS MATERIALIZED (SELECT set_config('handstamp.handler_role', current_setting('role'), true) AS role)
SELECT role <> set_config('role', $1, $2) FROM handler";

impl RoleStore for Postgres {
    async fn save_role(connection: &mut PgConnection, state: &mut TransactionState) -> sqlx::Result<()> {
        state.worker_role = query_scalar("SELECT current_setting('role')").fetch_one(connection).await?;
        Ok(())
    }

    async fn use_role(
        connection: &mut PgConnection,
        state: &mut TransactionState,
        role: Role,
    ) -> sqlx::Result<()> {
        match (&state.worker_role, role, state.role_is_switched) {
            (Some(worker), Role::Worker, false) => {
                state.role_is_switched = query_scalar(USE_WORKER_ROLE)
                    .bind(worker)
                    .bind(state.is_joined)
                    .fetch_one(connection)
                    .await?;
            }
            (_, Role::Handler, true) => {
                query(USE_HANDLER_ROLE).execute(connection).await?;
                state.role_is_switched = false;
            }
            _ => {}
        }
        Ok(())
    }
}
