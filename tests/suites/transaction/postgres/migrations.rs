//! Migrations beside other transactions, and the printed script after a failure.

use anyhow::ensure;
use handstamp::{migrate, migration_sql, require_migrated};
use handstamp_tests::eventually;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, PgPool, Postgres};
use tokio::task::JoinHandle;

use super::{empty_database, execute, versions};
use crate::database::{Database, WAIT_TIMEOUT, direct};

/// A role that every server has.
const ROLE: &str = "pg_monitor";

fn script(above: i32) -> String {
    migration_sql::<Postgres>(ROLE, above)
}

async fn database_at(version: i32) -> Database<Postgres> {
    let (database, all) = (empty_database().await, script(0));
    let later = script(version).len() - "-- no-transaction\n".len();
    database.pool.execute(AssertSqlSafe(&all[..all.len() - later])).await.unwrap();
    database
}

async fn session(database: &Database<Postgres>, sql: &'static str) -> PgConnection {
    let mut connection = PgConnection::connect_with(&direct().database(database.name())).await.unwrap();
    connection.execute(sql).await.unwrap();
    connection
}

fn start_migrate(pool: &PgPool) -> JoinHandle<()> {
    let pool = pool.clone();
    tokio::spawn(async move { migrate(&pool).await.unwrap() })
}

fn start_script(pool: &PgPool, above: i32) -> JoinHandle<()> {
    let pool = pool.clone();
    tokio::spawn(async move { pool.execute(AssertSqlSafe(script(above))).await.map(drop).unwrap() })
}

async fn until_waiting(connection: &mut PgConnection, event: &str) {
    eventually(WAIT_TIMEOUT, async || {
        let waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = $1";
        ensure!(sqlx::query(waiting).bind(event).fetch_optional(&mut *connection).await?.is_some());
        Ok(())
    })
    .await;
}

/// Claims keys while a report is open and migrations wait for it. Checks that they finish after it.
async fn claims_pass_an_open_report(start: impl FnOnce(&PgPool) -> Vec<JoinHandle<()>>) {
    let database = database_at(18).await;
    let mut report = session(&database, "BEGIN; SELECT FROM handstamp.processed_messages").await;
    let mut worker = session(&database, "SET lock_timeout = '5s'").await;
    let migrations = start(&database.pool);
    for _ in 0..3 {
        until_waiting(&mut worker, "relation").await;
        // Migration 19 has committed, so its lock on the dead letters is gone too.
        worker
            .execute("DELETE FROM handstamp.inbox; SELECT message_id FROM handstamp.dead_letters")
            .await
            .unwrap();
    }
    assert!(!migrations.iter().any(JoinHandle::is_finished));
    report.execute("COMMIT").await.unwrap();
    for migration in migrations {
        migration.await.unwrap();
    }
    require_migrated(&database.pool).await.unwrap();
}

#[tokio::test]
async fn processes_that_migrate_beside_an_open_report_do_not_block_claims() {
    claims_pass_an_open_report(|pool| (0..8).map(|_| start_migrate(pool)).collect()).await;
}

#[tokio::test]
async fn the_printed_script_beside_an_open_report_does_not_block_claims() {
    claims_pass_an_open_report(|pool| vec![start_script(pool, 18), start_migrate(pool)]).await;
}

#[tokio::test]
async fn a_migration_passes_slow_handlers_that_overlap_without_a_gap() {
    let database = database_at(23).await;
    let mut handlers = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let mut worker = session(&database, "").await;
        handlers.spawn(async move {
            while worker.execute("SELECT FROM handstamp.consumers; SELECT pg_sleep(1)").await.is_ok() {}
        });
        tokio::time::sleep(std::time::Duration::from_millis(250)).await;
    }
    migrate(&database.pool).await.unwrap();
    assert!(handlers.try_join_next().is_none(), "a handler failed");
}

/// A handler that holds one of the two tables would deadlock with a waiting migration as soon as it needed the other.
#[tokio::test]
async fn dropping_the_jobs_foreign_key_deadlocks_with_no_handler() {
    let kept = "SELECT FROM pg_constraint WHERE conname = 'dead_letters_consumer_fkey'";
    for (first, second) in [
        ("BEGIN; SELECT FROM handstamp.consumers", "DELETE FROM handstamp.dead_letters"),
        ("BEGIN; DELETE FROM handstamp.dead_letters", "SELECT FROM handstamp.consumers"),
    ] {
        let database = database_at(57).await;
        let keep =
            "ALTER TABLE handstamp.dead_letters ADD FOREIGN KEY (consumer) REFERENCES handstamp.consumers";
        let mut observer = session(&database, keep).await;
        // It would be the one to notice a deadlock, and fail.
        let mut handler = session(&database, "SET deadlock_timeout = 1").await;
        handler.execute(first).await.unwrap();
        let migration = start_migrate(&database.pool);
        until_waiting(&mut observer, "relation").await;
        handler.execute(second).await.unwrap();
        until_waiting(&mut observer, "PgSleep").await;
        assert!(observer.fetch_optional(kept).await.unwrap().is_some());
        handler.execute("COMMIT").await.unwrap();
        migration.await.unwrap();
        assert!(observer.fetch_optional(kept).await.unwrap().is_none());
    }
}

#[tokio::test]
async fn a_request_that_autovacuum_yields_to_does_not_block_claims() {
    let database = database_at(19).await;
    let mut vacuum = session(&database, "BEGIN; LOCK handstamp.inbox IN SHARE UPDATE EXCLUSIVE MODE").await;
    let mut worker = session(&database, "SET lock_timeout = 1").await;
    let migration = start_migrate(&database.pool);
    eventually(WAIT_TIMEOUT, async || {
        let waited = "SELECT FROM pg_locks JOIN pg_database ON pg_database.oid = database
                      WHERE relation = 'handstamp.inbox'::regclass AND datname = current_database()
                      AND waitstart < clock_timestamp() - current_setting('deadlock_timeout')::interval";
        ensure!(sqlx::query(waited).fetch_optional(&mut worker).await?.is_some());
        Ok(())
    })
    .await;
    worker.execute("DELETE FROM handstamp.inbox").await.unwrap();
    vacuum.execute("COMMIT").await.unwrap();
    migration.await.unwrap();
}

#[tokio::test]
async fn a_slow_index_build_outlasts_the_statement_timeout() {
    let mut database = database_at(18).await;
    let slow = "CREATE FUNCTION slow() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3); END';
                CREATE EVENT TRIGGER slow ON ddl_command_end WHEN TAG IN ('DROP INDEX') EXECUTE FUNCTION slow()";
    execute(&database, slow).await;
    migrate(&database.pool_of_role(&[("statement_timeout", "2s")]).await).await.unwrap();
    require_migrated(&database.pool).await.unwrap();
}

#[tokio::test]
async fn the_printed_script_can_run_again_after_a_partial_run() {
    let database = database_at(20).await;
    start_script(&database.pool, 0).await.unwrap();
    require_migrated(&database.pool).await.unwrap();
}

#[tokio::test]
async fn the_printed_script_never_skips_a_migration() {
    let database = database_at(18).await;
    let error = session(&database, "").await.execute(AssertSqlSafe(script(19))).await.unwrap_err();
    assert!(error.to_string().contains("migration 20 cannot follow version 18"), "{error}");
    assert_eq!(versions(&database).await.last(), Some(&18));
}

/// Applications lock tables in any order, so a migration that holds one and waits for another can deadlock with them.
#[tokio::test]
async fn no_new_migration_locks_two_tables() {
    // Another session does not see the tables that the migration creates.
    const LOCKED: &str = "
        SELECT count(DISTINCT relation) FROM pg_locks JOIN pg_class ON pg_class.oid = relation
        WHERE pid = $1 AND relnamespace = 'handstamp'::regnamespace AND relkind IN ('r', 'p', 'v')
          AND relname <> 'migrations' AND mode NOT IN ('AccessShareLock', 'ShareUpdateExclusiveLock')";
    let database = database_at(45).await;
    let mut migrator = session(&database, "").await;
    let pid: i32 = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut migrator).await.unwrap();
    let (sql, mut offenders) = (script(45), Vec::new());
    let migrations: Vec<_> = sql.split("\nCOMMIT;\n").filter(|part| part.contains("$migration$")).collect();
    for (version, migration) in (46..).zip(migrations) {
        migrator.execute(AssertSqlSafe(migration)).await.unwrap();
        let tables: i64 = sqlx::query_scalar(LOCKED).bind(pid).fetch_one(&database.pool).await.unwrap();
        migrator.execute("COMMIT").await.unwrap();
        // Migration 47 does not wait for its second table.
        if tables > 1 && version != 47 {
            offenders.push(version);
        }
    }
    require_migrated(&database.pool).await.unwrap();
    assert_eq!(offenders, [46], "give each table its own migration");
}
