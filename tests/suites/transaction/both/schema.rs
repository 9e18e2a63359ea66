use std::fmt::Display;

use handstamp::Disposition::Applied;
use handstamp::{FailureKind, Worker, apply, apply_in, migrate, migration_sql, require_migrated};
use handstamp_tests::Running;
use sha2::{Digest as _, Sha256};
use sqlx::migrate::Migrator;

use super::handlers::Credits;
use super::{MIGRATIONS, Store, effects, empty_database, execute, in_dialect, new_database, versions};
use crate::database::Database;
use crate::messages::{kind, message_at};

#[tokio::test]
async fn an_unmigrated_database_suggests_migrate() {
    let database = empty_database().await;
    let failure = require_migrated(&database.pool).await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Configuration);
    let needed = all().len();
    let wanted = format!("version 0 and this program needs {needed}: run `handstamp migrate`");
    assert!(failure.to_string().contains(&wanted), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c21_concurrent_migrations_all_succeed() {
    let database = empty_database().await;
    let migrations = (0..8).map(|_| {
        let pool = database.pool.clone();
        tokio::spawn(async move { migrate(&pool).await })
    });
    for migration in migrations.collect::<Vec<_>>() {
        migration.await.unwrap().unwrap();
    }
    assert_eq!(versions(&database).await, all());
    require_migrated(&database.pool).await.unwrap();
}

/// Records a migration of a later release.
async fn migrate_further(database: &Database<Store>, version: usize, oldest_program: impl Display) {
    let row = format!("({version}, 'later', {oldest_program})");
    execute(database, &format!("INSERT INTO {{migrations}} (version, name, oldest_program) VALUES {row}"))
        .await;
}

#[tokio::test]
async fn c21_a_newer_schema_is_accepted() {
    let database = new_database().await;
    migrate_further(&database, 1000, all().len()).await;
    require_migrated(&database.pool).await.unwrap();
    migrate(&database.pool).await.unwrap();
    assert_eq!(apply::<Credits>(&database.pool, &message_at("first", 0)).await.unwrap(), Applied);
}

#[tokio::test]
async fn a_program_that_a_migration_excludes_does_not_start() {
    let next = all().len() + 1;
    for oldest_program in [next.to_string(), "NULL".to_owned()] {
        let database = new_database().await;
        migrate_further(&database, next, &oldest_program).await;
        // This one alone would allow the program.
        migrate_further(&database, next + 1, 1).await;
        let (pool, message) = (&database.pool, message_at("first", 0));
        let worker = Worker::builder(pool.clone()).consume_enqueued::<Credits>();
        for refusal in [
            migrate(pool).await.unwrap_err().to_string(),
            require_migrated(pool).await.unwrap_err().to_string(),
            apply::<Credits>(pool, &message).await.unwrap_err().to_string(),
            apply_in::<Credits>(pool, pool.begin().await.unwrap(), &message).await.unwrap_err().to_string(),
            Running::start(worker).ended().await.unwrap_err().to_string(),
        ] {
            assert!(
                refusal.contains("too new") && refusal.contains(&format!("at least {next}")),
                "{refusal}"
            );
        }
        assert_eq!(effects(&database).await.len(), 0);
    }
}

#[tokio::test]
async fn a_handler_does_not_run_before_its_migrations() {
    let database = new_database().await;
    execute(&database, &format!("DELETE FROM {{migrations}} WHERE version = {}", all().len())).await;
    let failure = apply::<Credits>(&database.pool, &message_at("first", 0)).await.unwrap_err();
    assert!(failure.to_string().contains("run `handstamp migrate`"), "{failure}");
}

/// Without a value, a migration would stop the previous release's workers from restarting during a deploy.
#[tokio::test]
async fn every_new_migration_names_its_oldest_program() {
    let database = new_database().await;
    let unnamed = in_dialect("SELECT max(version) FROM {migrations} WHERE oldest_program IS NULL", "");
    let last: i32 = sqlx::query_scalar(sqlx::AssertSqlSafe(unnamed)).fetch_one(&database.pool).await.unwrap();
    assert_eq!(last, 57);
}

#[tokio::test]
async fn a_modified_migration_is_refused() {
    let database = new_database().await;
    execute(&database, "UPDATE {migrations} SET checksum = substr(checksum, 2)").await;
    assert_eq!(kind(migrate(&database.pool).await), FailureKind::Configuration);
}

#[tokio::test]
async fn the_checksum_of_a_crlf_checkout_is_accepted_unless_the_file_was_edited() {
    let database = new_database().await;
    let file = std::fs::read_to_string(format!("{MIGRATIONS}/0001_inbox.sql")).unwrap();
    let crlf: String = file.lines().flat_map(|line| [line, "\r\n"]).collect();
    for (edit, expected) in [("", Ok(())), ("-- edited\r\n", Err(FailureKind::Configuration))] {
        let checksum = Sha256::digest(format!("{crlf}{edit}")).to_vec();
        let record = in_dialect("UPDATE {migrations} SET checksum = $1 WHERE version = 1", "");
        sqlx::query(sqlx::AssertSqlSafe(record)).bind(checksum).execute(&database.pool).await.unwrap();
        assert_eq!(migrate(&database.pool).await.map_err(|failure| failure.kind()), expected);
    }
}

#[tokio::test]
async fn externally_created_tables_are_accepted() {
    let database = new_database().await;
    execute(&database, "UPDATE {migrations} SET checksum = NULL").await;
    migrate(&database.pool).await.unwrap();
    assert_eq!(versions(&database).await, all());
}

#[tokio::test]
async fn sqlx_runs_the_printed_script_as_one_of_its_migrations() {
    let (database, folder) = (empty_database().await, tempfile::tempdir().unwrap());
    let script = migration_sql::<Store>("pg_monitor", 0);
    assert!(script.matches("\nCOMMIT;\n").count() >= all().len(), "one transaction per migration");
    std::fs::write(folder.path().join("1_handstamp.sql"), script).unwrap();
    // Its session lock would not survive a pooler.
    Migrator::new(folder.path()).await.unwrap().set_locking(false).run(&database.pool).await.unwrap();
    assert_eq!(versions(&database).await, all());
}

#[tokio::test]
async fn an_emptied_migrations_table_is_restored_by_the_printed_statement() {
    let database = new_database().await;
    execute(&database, "DELETE FROM {migrations}").await;
    let text = migrate(&database.pool).await.unwrap_err().to_string();
    assert_eq!(require_migrated(&database.pool).await.unwrap_err().to_string(), text);
    execute(&database, text.split('`').nth(1).expect("a statement")).await;
    migrate(&database.pool).await.unwrap();
    require_migrated(&database.pool).await.unwrap();
    assert_eq!(versions(&database).await, all());
}

/// The numbers of the migrations that the project has.
fn all() -> Vec<i32> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../migrations/postgres");
    let count = std::fs::read_dir(folder).expect("the folder of the migrations").count();
    (1..).take(count).collect()
}
