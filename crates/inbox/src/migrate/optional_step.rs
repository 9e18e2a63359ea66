//! Finishes migration 47, which keeps the jobs' foreign key on a busy PostgreSQL database.

use sqlx::Pool;

use crate::db::{Dialect, Syntax, Timed as _, acquire, sql};
use crate::failure::Failure;

/// Describes the pending step.
pub const SUBJECT: &str = "migration 47 has not yet dropped the foreign key dead_letters_consumer_fkey";
/// Tells an operator how to finish it.
pub const REMEDY: &str =
    "Run `handstamp migrate` as the owner of the tables, while the workers are idle or stopped";

/// Waits briefly for one table and never for the second, because workers lock them in either order.
const STATEMENT: &str = "\
DO $step$
DECLARE
    awaited text;
BEGIN
    PERFORM set_config('lock_timeout', '300ms', true);
    FOREACH awaited IN ARRAY ARRAY['handstamp.dead_letters', 'handstamp.consumers'] LOOP
        EXIT WHEN NOT EXISTS (
            SELECT FROM pg_catalog.pg_constraint JOIN pg_catalog.pg_class t ON t.oid = conrelid
            WHERE connamespace = to_regnamespace('handstamp') AND conname = 'dead_letters_consumer_fkey'
              AND pg_has_role(relowner, 'USAGE'));
        BEGIN
            EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE', awaited);
            LOCK TABLE handstamp.dead_letters, handstamp.consumers IN ACCESS EXCLUSIVE MODE NOWAIT;
            ALTER TABLE handstamp.dead_letters DROP CONSTRAINT IF EXISTS dead_letters_consumer_fkey;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            NULL;
        END;
    END LOOP;
END $step$;";

/// Returns the step for a printed script, if the database has one.
pub(super) fn text<DB: Dialect>() -> Option<String> {
    match DB::SYNTAX {
        Syntax::Postgres => Some(DB::qualify(STATEMENT)),
        Syntax::Sqlite => None,
    }
}

/// Runs the step if it is pending, the role owns the tables, and they are free.
pub(super) async fn attempt<DB: Dialect>(pool: &Pool<DB>) -> Result<(), Failure> {
    if is_pending(pool).await? {
        sql(STATEMENT).execute(&mut *acquire(pool).await?).timed::<DB>("migrating").await?;
    }
    Ok(())
}

/// Returns whether the foreign key remains. Needs no privileges.
pub async fn is_pending<DB: Dialect>(pool: &Pool<DB>) -> Result<bool, Failure> {
    is_pending_on::<DB>(&mut *acquire(pool).await?).timed::<DB>("migrating").await
}

pub(crate) async fn is_pending_on<DB: Dialect>(connection: &mut DB::Connection) -> sqlx::Result<bool> {
    sql("
        SELECT EXISTS (SELECT FROM pg_catalog.pg_constraint
                       WHERE connamespace = to_regnamespace('handstamp') AND conname = 'dead_letters_consumer_fkey')")
    .sqlite("SELECT 0")
    .fetch_one(connection)
    .await
}
