//! `doctor` findings on real services. Unit tests cover the conditions that no test may cause there.

mod kafka;
mod pooler;
mod postgres;
mod replication;
mod sqlite;

use handstamp_tests::TestDatabase;
use serde_json::Value;

use crate::runner::{CliRunner, Run, migrated};

/// What was found, as `--json` prints it.
struct Findings(Vec<Value>);

impl Findings {
    /// All that the doctor has to say, whether something is in danger or not.
    async fn of<const N: usize>(cli: &CliRunner, more: [&str; N]) -> Self {
        let run = cli.run_with(["doctor", "--json"].into_iter().chain(more)).await;
        let findings: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_else(|_| panic!("{run:?}"));
        let is_in_danger = findings.iter().any(|finding| finding["severity"] == "danger");
        assert_eq!(run.code, i32::from(is_in_danger), "{run:?}");
        Self(findings)
    }

    /// What is said about one thing.
    #[track_caller]
    fn one(&self, check: &str) -> &Value {
        let mut found = self.0.iter().filter(|finding| finding["check"] == check);
        let Some(one) = found.next() else { panic!("{check} is not judged: {:#?}", self.0) };
        assert_eq!(found.next(), None, "said more than once");
        one
    }

    /// Asserts how bad a thing is, and what the text about it says.
    #[track_caller]
    fn assert(&self, check: &str, severity: &str, facts: &[&str]) {
        let one = self.one(check);
        assert_eq!(one["severity"], severity, "{one:#}");
        let text = one.to_string();
        for fact in facts {
            assert!(text.contains(fact), "{fact} is missing in: {one:#}");
        }
        assert_eq!(one["remedy"].is_null(), severity == "ok", "{one:#}");
    }

    fn has(&self, check: &str) -> bool {
        self.0.iter().any(|finding| finding["check"] == check)
    }
}

async fn fixture() -> (TestDatabase, CliRunner) {
    let database = migrated().await;
    let cli = CliRunner::on(&database.url());
    (database, cli)
}

#[tokio::test]
async fn findings_are_sorted_by_severity_and_passes_are_counted() {
    let (database, cli) = fixture().await;
    crate::role::execute(database.pool(), "ALTER TABLE handstamp.inbox SET UNLOGGED").await;
    let Run { code, stdout, stderr } = cli.run(["doctor"]).await;
    assert_eq!(code, 1, "{stdout}");
    assert!(stdout.starts_with("danger   handstamp.inbox is unlogged\n"), "{stdout}");
    assert!(stdout.contains("Fix: Run `ALTER TABLE handstamp.inbox SET LOGGED`"), "{stdout}");
    assert!(!stdout.contains("a COMMIT is durable"), "{stdout}");
    assert!(stderr.contains("1 check failed"), "{stderr}");
    // Nobody looks at it on a terminal.
    assert!(!stdout.contains('\u{1b}'), "{stdout}");
    let all = cli.run(["doctor", "--all"]).await;
    assert!(all.stdout.contains("a COMMIT is durable"), "{all:?}");
}

#[tokio::test]
async fn no_danger_exits_with_success() {
    let (_database, cli) = fixture().await;
    let run = cli.run(["doctor"]).await;
    assert!(run.done().contains("checks: 0 failed"), "{run:?}");
}

#[tokio::test]
async fn an_unreachable_database_is_an_error() {
    let run = CliRunner::on("postgres://nobody:secret@127.0.0.1:1/none").run(["doctor"]).await;
    assert!(run.refused().contains("cannot open PostgreSQL at 127.0.0.1:1"), "{run:?}");
    assert_eq!(CliRunner::bare().run(["doctor"]).await.code, 2);
}
