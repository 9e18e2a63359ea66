//! Leaves consumers with a past: a predecessor, imported ids, or an operator's change.

use handstamp_tests::{TestTopic, kafka_brokers};

use crate::harness::PREDECESSOR;
use crate::harness::build::Build::Released;
use crate::harness::build::{Server, run};
use crate::harness::database::Database;
use crate::harness::events::Event;

/// The predecessor has applied `old` and `ahead`, and committed only the first. The switch of `billing` stays open, that of
/// `usage` ends, and `imported` only imports its ids.
pub async fn switch(database: &Database) {
    let time = if matches!(database, Database::Postgres(_)) { "timestamptz" } else { "text" };
    database
        .execute(&format!(
            "CREATE TABLE processed (consumer text, id text, at {time} DEFAULT CURRENT_TIMESTAMP, PRIMARY KEY (consumer, id));
             INSERT INTO processed (consumer, id)
             VALUES ('billing', 'old'), ('billing', 'ahead'), ('usage', 'old'), ('usage', 'ahead'), ('imported', 'old')"
        ))
        .await;
    let topic = TestTopic::create(1).await;
    topic.produce_all(["old", "ahead", "taken-over"].map(|id| Event::new("billing", id).record())).await;
    topic.commit_offset(PREDECESSOR, 0, 1).await;
    let worker = Server::start(Released.service(database, &["switch-worker", topic.name()])).await;
    database.wait_for_count("applied WHERE idempotency_key LIKE '%:taken-over'", 2).await;
    worker.stop().await;

    let end = format!("consumers end-switch usage --yes --brokers {}", kafka_brokers());
    run(Released.cli_on(database, &end)).await;
    let mut import = Released.cli_on(database, r#"consumers import imported --key header("event_id")"#);
    import.args(["--query", "SELECT id, at FROM processed WHERE consumer = 'imported'"]);
    run(import).await;
    topic.delete().await;
}

/// Each command leaves an entry in the audit log.
pub async fn change_consumers(database: &Database) {
    for (consumer, command) in [
        ("forgetful", "forget forgetful first --reason test --yes"),
        ("rekeyed", "consumers accept-key rekeyed message_key"),
        ("misnamed", "consumers rename misnamed well-named"),
    ] {
        assert_eq!(
            Released.apply(database, consumer, &Event::new(consumer, "first").message()).await,
            "applied"
        );
        run(Released.cli_on(database, command)).await;
    }
}
