//! sqlx's count of nested transactions, which decides whether it ends a savepoint or the whole transaction.
//!
//! `sqlx-core` is exempt from semver. Only this file uses its transaction manager, so a changed signature fails to
//! compile here, and [`check_once`] refuses a version that counts differently.

use std::sync::atomic::{AtomicBool, Ordering};

use sqlx::{Connection as _, Database, SqlStr};
use sqlx_core::transaction::TransactionManager as _;

use crate::db::{Dialect, Syntax, within};

/// Returns 0 outside a transaction, 1 inside, and one more for each savepoint that sqlx has opened.
pub(crate) fn depth<DB: Database>(connection: &DB::Connection) -> usize {
    DB::TransactionManager::get_transaction_depth(connection)
}

/// Opens a level. Only the outermost can have a `statement` of its own.
pub(crate) fn begin<DB: Database>(
    connection: &mut DB::Connection,
    statement: Option<SqlStr>,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    DB::TransactionManager::begin(connection, statement)
}

/// Commits the innermost level.
pub(crate) fn commit<DB: Database>(
    connection: &mut DB::Connection,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    DB::TransactionManager::commit(connection)
}

/// Rolls back the innermost level.
pub(crate) fn rollback<DB: Database>(
    connection: &mut DB::Connection,
) -> impl Future<Output = sqlx::Result<()>> + Send {
    DB::TransactionManager::rollback(connection)
}

/// Queues a rollback of the innermost level, which runs before the next statement.
pub(crate) fn start_rollback<DB: Database>(connection: &mut DB::Connection) {
    DB::TransactionManager::start_rollback(connection);
}

/// Checks the driver's counting in a transaction that has just begun, unless it has already passed in this process.
pub(super) async fn check_once<DB: Dialect>(
    connection: &mut DB::Connection,
    is_joined: bool,
) -> sqlx::Result<()> {
    static POSTGRES: AtomicBool = AtomicBool::new(false);
    static SQLITE: AtomicBool = AtomicBool::new(false);
    let has_passed = match DB::SYNTAX {
        Syntax::Postgres => &POSTGRES,
        Syntax::Sqlite => &SQLITE,
    };
    // Concurrent callers each check, because one that waited for another could hold a lock that it needs.
    if !has_passed.load(Ordering::Relaxed) {
        Box::pin(within(DB::STATEMENT_TIMEOUT, check::<DB>(connection, is_joined, |depth| depth))).await?;
        has_passed.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Ends a savepoint in each way, and stops at the first wrong count, before `commit` could end the transaction itself.
/// It reads no table and takes no snapshot. `counted` translates each depth, to stand in for another driver.
async fn check<DB: Database>(
    connection: &mut DB::Connection,
    is_joined: bool,
    mut counted: impl FnMut(usize) -> usize,
) -> sqlx::Result<()> {
    // The application may have savepoints of its own.
    let outer = if is_joined { counted(depth::<DB>(connection)).max(1) } else { 1 };
    require("BEGIN", counted(depth::<DB>(connection)), outer)?;
    for level in 1..=3 {
        begin::<DB>(connection, None).await?;
        require("a nested begin", counted(depth::<DB>(connection)), outer + level)?;
    }
    start_rollback::<DB>(connection);
    connection.ping().await?;
    require("a queued rollback", counted(depth::<DB>(connection)), outer + 2)?;
    rollback::<DB>(connection).await?;
    require("a nested rollback", counted(depth::<DB>(connection)), outer + 1)?;
    // This also releases the savepoints that the rollbacks left defined.
    commit::<DB>(connection).await?;
    require("a nested commit", counted(depth::<DB>(connection)), outer)
}

fn require(step: &str, found: usize, expected: usize) -> sqlx::Result<()> {
    if found == expected {
        return Ok(());
    }
    let text = format!(
        "this version of sqlx reports a transaction depth of {found} instead of {expected} after {step}, so handstamp \
         cannot commit safely: upgrade handstamp, or run `cargo update sqlx --precise 0.9.1`"
    );
    Err(sqlx::Error::Configuration(text.into()))
}

#[cfg(test)]
#[cfg(feature = "sqlite")]
mod tests {
    use sqlx::{Connection as _, Executor as _, Sqlite, SqliteConnection};

    use super::{begin, check, depth};
    use crate::failure::FailureKind;
    use crate::transaction::setup_failed;

    async fn at_depth(levels: usize) -> SqliteConnection {
        let mut connection = SqliteConnection::connect("sqlite::memory:").await.unwrap();
        for _ in 0..levels {
            begin::<Sqlite>(&mut connection, None).await.unwrap();
        }
        connection
    }

    #[tokio::test]
    async fn a_driver_that_counts_differently_is_refused() {
        let drivers: [fn(usize) -> usize; 3] = [|depth| depth - 1, |depth| depth.min(1), |depth| depth * 2];
        for counted in drivers {
            for is_joined in [false, true] {
                let error = check::<Sqlite>(&mut at_depth(1).await, is_joined, counted).await.unwrap_err();
                let failure = setup_failed("opening a transaction", error);
                assert_eq!(failure.kind(), FailureKind::Configuration);
                assert!(failure.to_string().contains("cargo update sqlx --precise"), "{failure}");
            }
        }
    }

    #[tokio::test]
    async fn a_wrong_count_after_any_one_step_is_refused() {
        let begin = "a nested begin";
        let steps =
            ["BEGIN", begin, begin, begin, "a queued rollback", "a nested rollback", "a nested commit"];
        for (wrong, step) in steps.into_iter().enumerate() {
            let mut readings = 0..steps.len();
            let counted = |depth: usize| depth + usize::from(readings.next() == Some(wrong));
            let error = check::<Sqlite>(&mut at_depth(1).await, false, counted).await.unwrap_err();
            assert!(error.to_string().contains(&format!("after {step},")), "{error}");
        }
    }

    #[tokio::test]
    async fn the_check_keeps_earlier_writes_and_leaves_no_savepoint() {
        for (levels, is_joined) in [(1, false), (1, true), (2, true)] {
            let mut connection = at_depth(levels).await;
            connection.execute("CREATE TABLE earlier (id)").await.unwrap();
            check::<Sqlite>(&mut connection, is_joined, |depth| depth).await.unwrap();
            assert_eq!(depth::<Sqlite>(&connection), levels);
            connection.execute("DROP TABLE earlier").await.unwrap();
            connection.execute("RELEASE _sqlx_savepoint_2").await.unwrap_err();
        }
    }
}
