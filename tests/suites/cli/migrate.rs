use handstamp_tests::TestDatabase;

use crate::role::{Role, execute};
use crate::runner::CliRunner;

#[tokio::test]
async fn the_second_migration_changes_nothing() {
    let database = TestDatabase::new().await;
    let cli = CliRunner::on(&database.url());
    assert!(cli.run(["migrate"]).await.done().contains("migrated the"));
    assert!(cli.run(["migrate"]).await.done().contains("already up to date"));
}

#[tokio::test]
async fn a_database_that_workers_refuse_is_migrated_with_a_warning() {
    let database = TestDatabase::new().await;
    let name = handstamp_tests::unique("ascii");
    let create = format!("CREATE DATABASE {name} ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0");
    execute(database.pool(), create).await;
    let url = sqlx::ConnectOptions::to_url_lossy(&database.options().database(&name));
    let run = CliRunner::on(url.as_str()).run(["migrate"]).await;
    execute(database.pool(), format!("DROP DATABASE {name} WITH (FORCE)")).await;
    assert!(run.code == 0 && run.stdout.contains("migrated the"), "{run:?}");
    assert!(run.stderr.contains("workers will not start") && run.stderr.contains("SQL_ASCII"), "{run:?}");
}

#[tokio::test]
async fn c20_a_missing_create_privilege_is_named_with_the_role() {
    let database = TestDatabase::new().await;
    let role = Role::create(&database).await;
    let run = role.cli().run(["migrate"]).await;
    let text = run.refused();
    assert!(text.contains("CREATE on database") && text.contains(&role.name), "{text}");
    assert!(text.contains("`handstamp migrate --print --role NAME`"), "{text}");
    role.drop().await;
}

#[tokio::test]
async fn c20_the_printed_sql_is_all_that_a_service_role_needs() {
    let database = TestDatabase::new().await;
    let role = Role::create(&database).await;
    execute(database.pool(), role.sql().await).await;
    let cli = role.cli();
    assert!(cli.run(["migrate"]).await.done().contains("already up to date"));
    cli.run(["consumers", "list"]).await.done();
    cli.run(["progress", "list"]).await.done();
    cli.run(["dlq", "list"]).await.done();
    role.drop().await;
}

#[tokio::test]
async fn the_sql_for_an_older_schema_has_only_new_migrations() {
    let database = TestDatabase::new().await;
    let role = Role::create(&database).await;
    let (all, new) = (role.sql().await, role.sql_above("6").await);
    let new_part = new.strip_prefix("-- no-transaction\n").expect("the directive for sqlx");
    let old = all.strip_suffix(new_part).expect("the same up to there");
    execute(database.pool(), old.to_owned()).await;
    let owner = CliRunner::on(&database.url());
    assert!(owner.run(["consumers", "list"]).await.refused().contains("the inbox tables are at version 6"));
    assert!(
        role.cli().run(["consumers", "list"]).await.refused().contains("have their owner run the GRANTs")
    );
    execute(database.pool(), new).await;
    assert!(role.cli().run(["migrate"]).await.done().contains("already up to date"));
    role.drop().await;
}

#[tokio::test]
async fn a_missing_sqlite_file_is_created() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let cli = CliRunner::on(&format!("sqlite:{}", folder.path().join("inbox.db").display()));
    cli.run(["consumers", "list"]).await.refused();
    cli.run(["migrate"]).await.done();
    assert!(cli.run(["consumers", "list"]).await.done().contains("no consumer"));
    assert!(cli.run(["progress", "list"]).await.done().contains("no stored offsets"));
    assert!(cli.run(["dlq", "list"]).await.done().contains("no open dead letters"));
}

#[tokio::test]
async fn the_printed_sql_is_an_sqlx_migration() {
    let (database, folder) = (TestDatabase::new().await, tempfile::tempdir().expect("a folder"));
    let migrator = async |dialect| {
        let sql = CliRunner::bare().run(["migrate", "--print", dialect]).await;
        std::fs::write(folder.path().join("0001_handstamp.sql"), sql.done()).expect("a file");
        sqlx::migrate::Migrator::new(folder.path()).await.expect("a migration")
    };
    let sqlite = sqlx::SqlitePool::connect("sqlite::memory:").await.expect("a database");
    for _ in 0..2 {
        migrator("postgres").await.run(database.pool()).await.expect("it runs on PostgreSQL");
        migrator("sqlite").await.run(&sqlite).await.expect("it runs on SQLite");
    }
    handstamp::require_migrated(database.pool()).await.expect("every migration");
    handstamp::require_migrated(&sqlite).await.expect("every migration");
}
