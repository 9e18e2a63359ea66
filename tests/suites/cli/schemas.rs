//! Installations that share a database, each in a schema of its own.

use std::time::Duration;

use handstamp_tests::{
    ChildProcess, Record, Signal, TestDatabase, TestTopic, eventually, kafka_brokers, unique,
};
use tokio::process::Command;

use crate::role::execute;
use crate::runner::CliRunner;

const SOON: Duration = Duration::from_secs(30);

fn worker(database: &TestDatabase, topic: &TestTopic, schema: &str) -> ChildProcess {
    let mut command = Command::new(env!("CARGO_BIN_EXE_credits"));
    command
        .env("HANDSTAMP_SCHEMA", schema)
        .args(["--database", &database.url(), "--brokers", &kafka_brokers()])
        .args(["--topic", topic.name(), "--group", &unique("group")]);
    ChildProcess::spawn(command)
}

async fn count(database: &TestDatabase, of: &'static str) -> i64 {
    sqlx::query_scalar(of).fetch_one(database.pool()).await.expect("the server answers")
}

#[tokio::test]
async fn c23_two_installations_share_a_database_and_nothing_else() {
    let database = TestDatabase::new().await;
    execute(
        database.pool(),
        "CREATE TABLE effects (id bigserial, event text NOT NULL, attempt int8 NOT NULL)",
    )
    .await;
    let topic = TestTopic::on(&kafka_brokers(), 1).await;
    topic.produce(Record::new("{}").header("event_id", "evt-1")).await;
    topic.produce(Record::new("{}")).await;
    // The same consumer's name twice: in one schema the second would be refused.
    for schema in ["billing", "shop"] {
        let cli = CliRunner::on(&database.url()).and_kafka().in_schema(schema);
        assert!(cli.run(["migrate"]).await.done().contains("migrated the"));
        let mut worker = worker(&database, &topic, schema);
        eventually(SOON, async || {
            let letters = cli.json(["dlq", "list", "--json"]).await;
            anyhow::ensure!(letters.as_array().is_some_and(|letters| letters.len() == 1), "{letters}");
            Ok(())
        })
        .await;
        worker.signal(Signal::Terminate);
        assert!(worker.wait(SOON).await.success(), "{}", worker.output());
        assert!(worker.output().contains(&format!("in schema {schema}")), "{}", worker.output());
        let findings = cli.json(["doctor", "--json"]).await;
        assert!(findings.to_string().contains("up to date"), "{findings:#}");
    }
    execute(database.pool(), "SELECT shop.submit('credits', '{}'), shop.publish('orders', '{}')").await;
    for one in
        ["SELECT count(*) FROM shop.dead_letters WHERE source = 'apply'", "SELECT count(*) FROM shop.outbox"]
    {
        assert_eq!(count(&database, one).await, 1);
    }
    assert_eq!(count(&database, "SELECT count(*) FROM effects WHERE event = 'evt-1'").await, 2);
    for one in ["SELECT count(*) FROM billing.inbox", "SELECT count(*) FROM shop.inbox"] {
        assert_eq!(count(&database, one).await, 1);
    }
    assert_eq!(count(&database, "SELECT count(*) FROM pg_namespace WHERE nspname = 'handstamp'").await, 0);
    // Forgotten in one, and still known in the other.
    let seen = async |schema| {
        let cli = CliRunner::on(&database.url()).in_schema(schema);
        cli.run(["seen", "credits", "evt-1"]).await.code
    };
    CliRunner::on(&database.url())
        .in_schema("shop")
        .run(["forget", "credits", "evt-1", "--reason", "a test", "--yes"])
        .await
        .done();
    assert_eq!((seen("billing").await, seen("shop").await), (0, 1));
}

#[tokio::test]
async fn c21_an_invalid_schema_name_is_refused() {
    let database = TestDatabase::new().await;
    let run = CliRunner::on(&database.url()).in_schema("My-Schema").run(["migrate"]).await;
    let text = run.refused();
    assert!(text.contains("HANDSTAMP_SCHEMA is `My-Schema`"), "{text}");
    let sql = CliRunner::bare().in_schema("billing").run(["migrate", "--print", "--role", "handstamp"]).await;
    let sql = sql.done();
    assert!(
        sql.contains("CREATE TABLE billing.inbox") && sql.contains(r#"ON SCHEMA billing TO "handstamp""#),
        "{sql}"
    );
}
