use anyhow::ensure;
use handstamp_tests::{PrivatePostgres, TestDatabase, eventually};

use super::{Findings, fixture};
use crate::role::{Role, execute};
use crate::runner::register;

#[tokio::test]
async fn an_unprivileged_role_is_warned_of_an_asynchronous_standby() {
    let primary = PrivatePostgres::primary().await;
    let database = TestDatabase::on(primary.url()).await;
    let cli = Role::create(&database).await.cli();
    let until_warned = async |expected| {
        eventually(std::time::Duration::from_mins(1), async || {
            ensure!(Findings::of(&cli, []).await.has("asynchronous_standby") == expected);
            Ok(())
        })
        .await;
    };
    until_warned(false).await;
    let _standby = PrivatePostgres::replica_of(database.options().get_port()).await;
    until_warned(true).await;
    execute(database.pool(), "ALTER SYSTEM SET synchronous_standby_names = '*'").await;
    execute(database.pool(), "SELECT pg_reload_conf()").await;
    until_warned(false).await;
    // Dropping the database waits for the standby.
    drop(database);
}

#[tokio::test]
async fn a_missing_synchronous_standby_is_a_danger_for_an_unprivileged_role() {
    let primary = PrivatePostgres::primary().await;
    // Dropping it would wait for the standby.
    let database = std::mem::ManuallyDrop::new(TestDatabase::on(primary.url()).await);
    let cli = Role::create(&database).await.cli();
    let until_reported = async |expected| {
        eventually(std::time::Duration::from_mins(1), async || {
            ensure!(Findings::of(&cli, []).await.has("synchronous_standby") == expected);
            Ok(())
        })
        .await;
    };
    until_reported(false).await;
    execute(database.pool(), "ALTER SYSTEM SET synchronous_standby_names = '*'").await;
    execute(database.pool(), "SELECT pg_reload_conf()").await;
    until_reported(true).await;
    Findings::of(&cli, []).await.assert("synchronous_standby", "danger", &["synchronous_standby_names"]);
    let _standby = PrivatePostgres::replica_of(database.options().get_port()).await;
    until_reported(false).await;
}

#[tokio::test]
async fn a_publication_is_reported_once_it_includes_daily_tables() {
    let (database, cli) = fixture().await;
    register(database.pool(), "position", "group", "topic").await.unwrap();
    execute(database.pool(), "CREATE PUBLICATION everything FOR ALL TABLES; CREATE PUBLICATION nothing")
        .await;
    assert!(!Findings::of(&cli, []).await.has("publication"));
    execute(database.pool(), "SELECT handstamp.make_day(id, current_date) FROM handstamp.consumers").await;
    Findings::of(&cli, []).await.assert("publication", "warning", &["everything", "--one-table"]);
}
