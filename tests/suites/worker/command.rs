//! Runs the CLI on a test's database.

use std::process::Output;

use handstamp_tests::{TestDatabase, binary, kafka_brokers};
use serde_json::Value;
use tokio::process::Command;

pub async fn cli(database: &TestDatabase, arguments: &[&str]) -> Output {
    let mut command = Command::new(binary("handstamp"));
    command.args(arguments).env("DATABASE_URL", database.url()).env("KAFKA_BROKERS", kafka_brokers());
    command.kill_on_drop(true).output().await.expect("the CLI starts")
}

/// Returns the findings of one of `doctor`'s checks as JSON text, which is empty if it passes.
pub async fn findings(database: &TestDatabase, check: &str) -> String {
    let output = cli(database, &["doctor", "--json"]).await;
    let all: Vec<Value> = serde_json::from_slice(&output.stdout).expect("a list of findings");
    all.iter()
        .filter(|found| found["check"] == check && found["severity"] != "ok")
        .map(Value::to_string)
        .collect()
}
