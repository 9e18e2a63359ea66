//! Switches an open transaction between the worker's and the handler's role.

use super::role::Role;
use super::sql::Timed as _;
use super::transaction::within;
use super::{Inbox, Store};
use crate::failure::{Condition, Failure};

impl<DB: Store> Inbox<DB> {
    pub(crate) async fn save_role(&mut self) -> Result<(), Failure> {
        let (connection, mark) = self.transaction().parts();
        DB::save_role(connection, mark).timed::<DB>("reading the role").await
    }

    pub(crate) async fn use_role(&mut self, role: Role) -> Result<(), Failure> {
        self.switch_role(role).await.map_err(|error| self.guard_failed(error))
    }

    pub(super) async fn switch_role(&mut self, role: Role) -> sqlx::Result<()> {
        let (connection, mark) = self.transaction().parts();
        within(DB::STATEMENT_TIMEOUT, DB::use_role(connection, mark, role)).await
    }

    /// Restores the handler's role after a statement that the inbox ran on its behalf.
    pub(super) async fn return_to_handler<T>(&mut self, result: sqlx::Result<T>) -> sqlx::Result<T> {
        self.was_denied |= result
            .as_ref()
            .is_err_and(|error| Condition::of(error) == Some(Condition::InsufficientPrivilege));
        let switched = self.switch_role(Role::Handler).await;
        result.and_then(|value| switched.map(|()| value))
    }
}
