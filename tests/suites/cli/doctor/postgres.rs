use handstamp_tests::{PrivatePostgres, TestDatabase};
use sqlx::{AssertSqlSafe, PgConnection, Row as _};

use super::{Findings, fixture};
use crate::role::{Role, execute};
use crate::runner::CliRunner;

/// Changes settings, over a connection that was there before and has nothing of them, and ends all others: a pooler keeps its
/// own, and these the settings that they began with.
async fn alter(connection: &mut PgConnection, statement: String) {
    for statement in [
        statement,
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
         WHERE datname = current_database() AND pid <> pg_backend_pid()"
            .to_owned(),
    ] {
        sqlx::query(AssertSqlSafe(statement)).execute(&mut *connection).await.expect("it may");
    }
}

#[tokio::test]
async fn database_settings_are_reported_with_their_fixes() {
    let (database, cli) = fixture().await;
    let mut connection = database.connect_directly().await;
    let name: String = sqlx::query("SELECT current_database()::text")
        .fetch_one(database.pool())
        .await
        .expect("it answers")
        .get(0);
    for (setting, value, severity, printed) in [
        ("synchronous_commit", "off", "warning", "commits can be lost"),
        ("default_transaction_read_only", "on", "warning", "READ WRITE"),
        ("statement_timeout", "100", "danger", "can become dead letters"),
        ("lock_timeout", "100", "warning", "concurrent duplicate"),
        ("idle_in_transaction_session_timeout", "5s", "warning", "5000 ms"),
        ("idle_session_timeout", "500", "warning", "must be reopened"),
    ] {
        alter(&mut connection, format!("ALTER DATABASE {name} SET {setting} = '{value}'")).await;
        let findings = Findings::of(&cli, []).await;
        let reset = format!(r#"ALTER DATABASE \"{name}\" RESET {setting}"#);
        findings.assert(setting, severity, &[printed, &reset]);
        alter(&mut connection, format!("ALTER DATABASE {name} RESET {setting}")).await;
        Findings::of(&cli, []).await.assert(setting, "ok", &[]);
    }
    let setting = "default_transaction_isolation";
    alter(&mut connection, format!("ALTER DATABASE {name} SET {setting} = 'serializable'")).await;
    Findings::of(&cli, []).await.assert(setting, "ok", &["serialization failures are retried"]);
}

#[tokio::test]
async fn the_fix_for_a_role_setting_alters_the_role() {
    let (database, _) = fixture().await;
    let role = Role::create(&database).await;
    role.grant().await;
    let name = &role.name;
    Findings::of(&role.cli(), []).await.assert("synchronous_commit", "ok", &[]);
    let mut connection = database.connect_directly().await;
    alter(&mut connection, format!("ALTER ROLE {name} SET synchronous_commit = local")).await;
    let reset = format!(r#"ALTER ROLE \"{name}\" RESET synchronous_commit"#);
    Findings::of(&role.cli(), []).await.assert("synchronous_commit", "warning", &[&reset]);
    role.drop().await;
}

#[tokio::test]
async fn missing_tables_are_a_danger_until_migrated() {
    let database = TestDatabase::new().await;
    let cli = CliRunner::on(&database.url());
    Findings::of(&cli, []).await.assert("schema", "danger", &["no inbox tables", "handstamp migrate"]);
    cli.run(["migrate"]).await.done();
    Findings::of(&cli, []).await.assert("schema", "ok", &[]);
    let later =
        "INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (1000, 'later', 999)";
    execute(database.pool(), later).await;
    Findings::of(&cli, []).await.assert("schema", "danger", &["too new", "at least 999"]);
    assert!(cli.run(["stats"]).await.refused().contains("too new"));
    execute(database.pool(), "DELETE FROM handstamp.migrations WHERE version > 2").await;
    Findings::of(&cli, []).await.assert("schema", "danger", &["version 2", "handstamp migrate"]);
}

#[tokio::test]
async fn a_missing_privilege_is_reported_with_its_grant() {
    let (database, _) = fixture().await;
    let role = Role::create(&database).await;
    let findings = Findings::of(&role.cli(), []).await;
    findings.assert("schema", "warning", &["cannot read the migrations"]);
    assert!(
        findings.0.iter().filter(|finding| finding["check"] == "rights").count() > 10,
        "none is left out"
    );

    role.grant().await;
    let findings = Findings::of(&role.cli(), []).await;
    findings.assert("rights", "ok", &[]);
    findings.assert("superuser", "ok", &[&role.name]);
    findings.assert("schema", "ok", &[]);

    let name = &role.name;
    execute(database.pool(), format!("REVOKE DELETE ON handstamp.inbox FROM {name}")).await;
    let findings = Findings::of(&role.cli(), []).await;
    let grant = format!(r#"GRANT DELETE ON handstamp.inbox TO \"{name}\""#);
    findings.assert("rights", "danger", &["lacks DELETE on handstamp.inbox", &grant]);
    role.drop().await;
}

#[tokio::test]
async fn a_superuser_is_a_warning() {
    let (_database, cli) = fixture().await;
    Findings::of(&cli, []).await.assert("superuser", "warning", &["migrate --print --role"]);
}

#[tokio::test]
async fn row_security_is_reported_under_any_role() {
    let (database, cli) = fixture().await;
    let role = Role::create(&database).await;
    role.grant().await;
    execute(database.pool(), "ALTER TABLE handstamp.inbox ENABLE ROW LEVEL SECURITY").await;
    let printed = ["handstamp.inbox", role.name.as_str(), "DISABLE ROW LEVEL SECURITY"];
    Findings::of(&role.cli(), []).await.assert("row_security", "danger", &printed);
    // Superusers see everything.
    Findings::of(&cli, []).await.assert("row_security", "warning", &["DISABLE ROW LEVEL SECURITY"]);
    role.drop().await;
}

#[tokio::test]
async fn unlogged_and_unvacuumed_tables_are_reported() {
    let (database, cli) = fixture().await;
    execute(database.pool(), "ALTER TABLE handstamp.inbox SET UNLOGGED").await;
    execute(database.pool(), "ALTER TABLE handstamp.progress SET (autovacuum_enabled = off)").await;
    let findings = Findings::of(&cli, []).await;
    findings.assert("unlogged", "danger", &["handstamp.inbox", "SET LOGGED"]);
    findings.assert("table_autovacuum", "warning", &["handstamp.progress", "RESET (autovacuum_enabled)"]);
}

#[tokio::test]
async fn a_low_connection_limit_is_reported() {
    let (database, _) = fixture().await;
    let role = Role::create(&database).await;
    role.grant().await;
    let name = &role.name;
    // The doctor has two itself.
    execute(database.pool(), format!("ALTER ROLE {name} CONNECTION LIMIT 3")).await;
    let printed = [name.as_str(), "CONNECTION LIMIT"];
    Findings::of(&role.cli(), []).await.assert("connections", "danger", &printed);
    execute(database.pool(), format!("ALTER ROLE {name} CONNECTION LIMIT 8")).await;
    Findings::of(&role.cli(), []).await.assert("connections", "warning", &printed);
    role.drop().await;
}

#[tokio::test]
async fn another_encoding_is_a_danger() {
    let (database, _) = fixture().await;
    let name = handstamp_tests::unique("latin");
    let create = format!("CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    execute(database.pool(), create).await;
    let options = database.options().database(&name);
    let cli = CliRunner::on(sqlx::ConnectOptions::to_url_lossy(&options).as_str());
    let findings = Findings::of(&cli, []).await;
    execute(database.pool(), format!("DROP DATABASE {name} WITH (FORCE)")).await;
    findings.assert("encoding", "danger", &["LATIN1", "ENCODING 'UTF8'"]);
}

/// A server that is not shared may be spoiled.
#[tokio::test]
async fn a_server_without_durability_is_a_danger() {
    let flags = "-c fsync=off -c full_page_writes=off -c autovacuum=off -c zero_damaged_pages=on";
    let server = PrivatePostgres::with_flags(flags).await;
    let cli = CliRunner::on(server.url());
    cli.run(["migrate"]).await.done();
    let findings = Findings::of(&cli, []).await;
    for setting in ["fsync", "full_page_writes", "zero_damaged_pages"] {
        findings.assert(setting, "danger", &["command line", "Start the server without"]);
    }
    findings.assert("autovacuum", "warning", &["Start the server without"]);
}

#[tokio::test]
async fn owners_routines_that_a_restore_made_public_are_reported() {
    let (database, cli) = fixture().await;
    assert!(!Findings::of(&cli, []).await.has("public_routines"));
    execute(database.pool(), "GRANT EXECUTE ON ALL ROUTINES IN SCHEMA handstamp TO PUBLIC").await;
    let findings = Findings::of(&cli, []).await;
    findings.assert("public_routines", "warning", &["handstamp.empty_day", "handstamp.submit_as_owner"]);
    let remedy = findings.one("public_routines")["remedy"].as_str().expect("text");
    execute(database.pool(), remedy.split('`').nth(1).expect("a statement")).await;
    assert!(!Findings::of(&cli, []).await.has("public_routines"));
    // Every role needs these.
    let role = Role::create(&database).await;
    role.grant().await;
    execute(
        database.pool(),
        format!("BEGIN; SET LOCAL ROLE {}; SELECT handstamp.repair_sequences(); COMMIT", role.name),
    )
    .await;
    role.drop().await;
}
