use sqlx::{Pool, Sqlite};

use crate::failure::Failure;
use crate::store::claim::ClaimStore;
use crate::store::server::ServerCheck;
use crate::store::transaction::{acquire, within};

/// `PRAGMA synchronous`: 2 is FULL.
const FULL: i64 = 2;

pub(super) async fn examine(pool: &Pool<Sqlite>) -> Result<ServerCheck, Failure> {
    let mut connection = acquire(pool).await?;
    let synchronous = sqlx::query_scalar("PRAGMA synchronous").fetch_one(&mut *connection);
    let synchronous: i64 = within(Sqlite::STATEMENT_TIMEOUT, synchronous)
        .await
        .map_err(|error| Failure::environment("reading the database's settings", error))?;
    let warning = "`synchronous` is below FULL: a host crash can lose committed transactions; set it to FULL";
    let warnings = if synchronous < FULL { vec![warning.to_owned()] } else { Vec::new() };
    Ok(ServerCheck { warnings, can_listen: false })
}
