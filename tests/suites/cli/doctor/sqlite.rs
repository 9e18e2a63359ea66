use tempfile::TempDir;

use super::Findings;
use crate::runner::CliRunner;

/// A file with the tables, and the CLI on it.
async fn fixture() -> (TempDir, CliRunner) {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let cli = on(&folder, "");
    cli.run(["migrate"]).await.done();
    (folder, cli)
}

fn on(folder: &TempDir, more: &str) -> CliRunner {
    CliRunner::on(&format!("sqlite:{}{more}", folder.path().join("inbox.db").display()))
}

#[tokio::test]
async fn a_migrated_file_is_healthy() {
    let (_folder, cli) = fixture().await;
    let findings = Findings::of(&cli, []).await;
    for check in ["schema", "read_only", "journal_mode", "synchronous"] {
        findings.assert(check, "ok", &[]);
    }
}

#[tokio::test]
async fn a_read_only_file_is_a_danger() {
    let (folder, _) = fixture().await;
    let findings = Findings::of(&on(&folder, "?mode=ro"), []).await;
    findings.assert("read_only", "danger", &["cannot apply messages"]);
}

#[tokio::test]
async fn another_journal_mode_is_a_warning() {
    let (folder, cli) = fixture().await;
    let url = format!("sqlite:{}", folder.path().join("inbox.db").display());
    let mut connection = <sqlx::SqliteConnection as sqlx::Connection>::connect(&url).await.expect("it opens");
    sqlx::query("PRAGMA journal_mode = DELETE").execute(&mut connection).await.expect("nobody else is there");
    drop(connection);
    Findings::of(&cli, []).await.assert("journal_mode", "warning", &["delete", "PRAGMA journal_mode = WAL"]);
}

#[tokio::test]
async fn missing_tables_are_a_danger() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let findings = Findings::of(&on(&folder, "?mode=rwc"), []).await;
    findings.assert("schema", "danger", &["no inbox tables", "handstamp migrate"]);
}
