//! Runs each example with the command in its header.

mod payouts;

use std::fs;
use std::path::Path;
use std::time::Duration;

use handstamp_tests::{
    ChildProcess, PrivateKafka, Record, Signal, TestDatabase, TestTopic, binary, eventually,
};
use tokio::process::Command;

const SOON: Duration = Duration::from_mins(1);

/// What each says at the end, and whether it is a service, which continues until it is told to stop.
const ENDINGS: [(&str, &str, bool); 12] = [
    ("any_source", "paid: 1250 cents", false),
    ("charge", "already charged", false),
    ("email", "e-mails sent: 1", false),
    ("jobs", "total credit: 500 cents", true),
    ("keys", "3 messages by uuid: 2 applied", false),
    ("own_key", "Applied: the price is None", false),
    ("pipeline", "invoice 3: 300 cents", true),
    ("projection", "the plan is team", false),
    ("report", "2026: done", true),
    ("spend", "the team has spent 5100 microdollars", false),
    ("torture", "the handler torture::commits is not safe", false),
    ("webhook", "payments: 1", false),
];

/// Returns the command that an example's header names.
fn command(example: &str, database: &TestDatabase) -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = fs::read_to_string(root.join(format!("examples/examples/{example}.rs"))).expect("it is there");
    let mut head = text.lines().take_while(|line| line.starts_with("//!"));
    let reported = head.find_map(|line| line.split_once("cargo "));
    let (_, arguments) = reported.unwrap_or_else(|| panic!("{example} does not say how it is run"));
    assert_eq!(arguments.trim_end_matches('`'), format!("run -p examples --example {example}"));
    let mut command = Command::new(binary(&format!("examples/{example}")));
    command.env("DATABASE_URL", database.url());
    command
}

fn start(example: &str, kafka: &PrivateKafka, database: &TestDatabase) -> ChildProcess {
    let mut command = command(example, database);
    command.env("KAFKA_BROKERS", kafka.brokers());
    ChildProcess::spawn(command)
}

#[tokio::test]
async fn every_example_runs_as_documented() {
    let (kafka, database) = (PrivateKafka::launch().await, TestDatabase::new().await);
    for (example, ending, is_service) in ENDINGS {
        let mut process = start(example, &kafka, &database);
        if is_service {
            process.wait_for_line(ending, SOON).await;
            process.signal(Signal::Terminate);
        }
        let status = process.wait(SOON).await;
        let output = process.output();
        assert!(status.success() && output.contains(ending), "{example} ended with {status}:\n{output}");
    }
}

#[tokio::test]
async fn the_quickstart_credits_each_deposit_once() {
    let (kafka, database) = (PrivateKafka::launch().await, TestDatabase::new().await);
    let accounts = "CREATE TABLE accounts (id int8 PRIMARY KEY, balance int8)";
    sqlx::raw_sql(accounts).execute(database.pool()).await.expect("it can be made");
    let topic = TestTopic::named(kafka.brokers(), "wallet.deposits");
    topic.make(2).await;
    for event in ["a", "b", "a"] {
        topic.produce(Record::new(r#"{"account_id": 7, "amount": 5}"#).header("event_id", event)).await;
    }
    let mut service = start("quickstart", &kafka, &database);
    let balance = "SELECT balance FROM accounts";
    eventually(SOON, async || {
        let balance: i64 = sqlx::query_scalar(balance).fetch_one(database.pool()).await?;
        anyhow::ensure!(balance == 10, "the balance is {balance}");
        Ok(())
    })
    .await;
    service.signal(Signal::Terminate);
    assert!(service.wait(SOON).await.success(), "{}", service.output());
}

#[test]
fn the_page_for_a_first_job_shows_the_jobs_example() {
    let (_, program) = include_str!("../../../examples/examples/jobs.rs").split_once("\n\n").unwrap();
    let page = include_str!("../../../docs/guide/first-job.md");
    assert_eq!(page.split("```").find_map(|block| block.strip_prefix("rust,no_run\n")), Some(program));
}

#[test]
fn every_example_is_tested() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/examples");
    let files = fs::read_dir(folder).expect("it is there").map(|file| file.expect("it can be read").path());
    let mut names: Vec<_> =
        files.map(|file| file.file_stem().expect("it has a name").to_string_lossy().into_owned()).collect();
    names.sort();
    let mut run: Vec<_> = ENDINGS.iter().map(|(name, ..)| *name).chain(["payouts", "quickstart"]).collect();
    run.sort_unstable();
    assert_eq!(names, run);
}
