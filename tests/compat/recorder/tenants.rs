//! Leaves the jobs, fingerprints and permits of tenants, and the traces of an operator's repairs.

use handstamp_tests::{Record, TestTopic, kafka_brokers};

use crate::harness::build::Build::Released;
use crate::harness::build::{Server, run};
use crate::harness::database::Database;
use crate::harness::events::{Event, of_tenant};
use crate::harness::wait_until_consumed;

/// `swallowed` has applied twice. The correction of `garbled` waits for a worker, and `after-garbled` waits behind it.
pub async fn repair_sales(database: &Database) {
    let topic = TestTopic::create(1).await;
    let records = [
        Event::new("sales", "swallowed").record().key("a"),
        Record::new("not JSON").header("event_id", "garbled-sale").key("b"),
        Event::new("sales", "after-garbled").record().key("b"),
    ];
    topic.produce_all(records.map(|record| record.header("tenant", "north"))).await;
    let worker = Server::start(Released.service(database, &["sale-worker", topic.name()])).await;
    wait_until_consumed(database, &topic, 1).await;
    database.wait_for_report("sales").await;
    let selection = format!("--topic {} --event-key swallowed --brokers {}", topic.name(), kafka_brokers());
    run(Released.cli_on(database, &format!("reapply sales {selection} --reason test --same-outputs --yes")))
        .await;
    database.wait_for_count("applied WHERE idempotency_key = 'sales:swallowed'", 2).await;
    worker.stop().await;
    topic.delete().await;

    let payload = tempfile::NamedTempFile::new().expect("create a file");
    std::fs::write(&payload, "{}").expect("write the payload");
    let letter = database.dead_letter("garbled-sale").await;
    let mut correct = Released.cli_on(database, &format!("dlq correct {letter} --yes"));
    correct.arg("--payload").arg(payload.path());
    run(correct).await;
    assert_eq!(Released.apply(database, "sales", &of_tenant("north", "sold")).await, "applied");
}

pub async fn leave_stocktakes(database: &Database) {
    let worker = Server::start(Released.service(database, &["stocktake-worker"])).await;
    database.wait_for_count("handstamp.consumers WHERE name = 'stocktakes' AND has_tenants", 1).await;
    worker.stop().await;
    run(Released.service(database, &["stocktakes", "north-1 north-2 north-3 south-1"])).await;
}

pub async fn take_permit(database: &Database) {
    assert_eq!(Released.apply(database, "texts", &of_tenant("north", "first")).await, "applied");
}
