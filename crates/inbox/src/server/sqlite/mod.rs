pub(crate) mod info;

use sqlx::{Pool, Sqlite};

use super::{CHECK_THE_ADDRESS, ServerCheck, ServerStore};
use crate::db::{Dialect as _, acquire, within};
use crate::failure::Failure;

/// `PRAGMA synchronous`: 2 is FULL.
const FULL: i64 = 2;

impl ServerStore for Sqlite {
    async fn examine(pool: &Pool<Sqlite>) -> Result<ServerCheck, Failure> {
        let mut connection = acquire(pool).await?;
        let synchronous = sqlx::query_scalar("PRAGMA synchronous").fetch_one(&mut *connection);
        let synchronous: i64 = within(Sqlite::STATEMENT_TIMEOUT, synchronous)
            .await
            .map_err(|error| Failure::environment("reading the database's settings", error))?;
        let warning =
            "`synchronous` is below FULL: a host crash can lose committed transactions; set it to FULL";
        let warnings = if synchronous < FULL { vec![warning.to_owned()] } else { Vec::new() };
        Ok(ServerCheck { warnings, can_listen: false })
    }

    async fn examine_for_days(_: &Pool<Self>) -> Result<(), Failure> {
        Ok(())
    }

    fn advice(_: &sqlx::Error) -> &'static str {
        CHECK_THE_ADDRESS
    }
}
