//! The README's program, configured by its environment alone.

use anyhow::ensure;
use handstamp::{Publisher, Record};
use handstamp_tests::{ChildProcess, Signal, TestDatabase, eventually};
use tokio::process::Command;

use crate::fixture::url;
use crate::servers::{PATIENCE, assert_no_secrets, create_topic, superuser};

#[tokio::test]
async fn the_program_credits_each_deposit_once_and_logs_no_secret() {
    create_topic("wallet.deposits").await;
    let (database, publisher) = (TestDatabase::new().await, Publisher::new(&superuser()).unwrap());
    for (id, amount) in [("a", 5), ("a", 5), ("b", 100)] {
        let payload = format!(r#"{{"account_id": 7, "amount": {amount}}}"#);
        publisher.publish(Record::to("wallet.deposits").event_id(id).payload(payload)).await.unwrap();
    }
    let properties = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&properties, "debug=security,conf").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_readme-worker"));
    command.env("DATABASE_URL", url(&database, "postgres"));
    command.env("RUST_LOG", "trace").env("HANDSTAMP_KAFKA_CONFIG", properties.path());
    let mut program = ChildProcess::spawn(command);
    eventually(PATIENCE, async || {
        let balance =
            sqlx::query_scalar::<_, i64>("SELECT balance FROM accounts").fetch_one(database.pool()).await;
        ensure!(matches!(balance, Ok(105)), "{balance:?}: {}", program.output());
        Ok(())
    })
    .await;
    program.signal(Signal::Terminate);
    let (status, log) = (program.wait(PATIENCE).await, program.output());
    assert!(status.success(), "{log}");
    assert!(log.contains("SASL_SSL with SCRAM-SHA-512, partitioner consistent_random"), "{log}");
    assert!(log.contains("Authenticated as app"), "librdkafka's debug log is missing");
    assert_no_secrets(&log);
}
