//! Keeps the sequences of row ids ahead of their tables. Logical replication copies rows, but not sequences.

use sqlx::Pool;

use super::{Dialect, Session, SqlxSession, Syntax, Timed as _, acquire, sql};
use crate::failure::Failure;

/// How often an insert is tried. It can find its id taken, and then a closed row of the same message.
pub(crate) const INSERT_ATTEMPTS: usize = 4;

/// Returns the statement that an operator runs to advance the sequences.
#[must_use]
pub fn repair_statement<DB: Dialect>() -> String {
    DB::qualify(REPAIR)
}

const REPAIR: &str = "SELECT handstamp.repair_sequences()";

/// Returns the tables that have an id above their sequence.
pub async fn lagging<DB: Dialect>(pool: &Pool<DB>) -> Result<Vec<String>, Failure> {
    match DB::SYNTAX {
        Syntax::Sqlite => {
            return Ok(Vec::new());
        }
        Syntax::Postgres => {}
    }
    sql("SELECT of_table FROM handstamp.lagging_sequences()")
        .fetch_all(&mut *acquire(pool).await?)
        .timed::<DB>("checking sequences")
        .await
}

/// Advances the sequences that are behind their tables.
pub async fn repair<DB: Dialect>(pool: &Pool<DB>) -> Result<(), Failure> {
    repair_on::<DB>(&mut *acquire(pool).await?).timed::<DB>("checking sequences").await
}

pub(crate) async fn repair_on<DB: Dialect>(connection: &mut DB::Connection) -> sqlx::Result<()> {
    repair_in(&mut SqlxSession::<DB>(connection)).await
}

pub(crate) async fn repair_in(session: &mut dyn Session) -> sqlx::Result<()> {
    match session.syntax() {
        Syntax::Postgres => {
            for table in session.fetch(REPAIR, &[]).await? {
                tracing::warn!(
                    table,
                    "advanced a sequence that was behind its table, as after a move by logical replication"
                );
            }
        }
        Syntax::Sqlite => {}
    }
    Ok(())
}

/// Returns the error of an insert that wrote nothing, even after a repair.
pub(crate) fn unwritten(table: &str) -> sqlx::Error {
    sqlx::Error::Protocol(format!(
        "an insert into {table} wrote no row; remove any trigger, rule or unique index that was added to it"
    ))
}
