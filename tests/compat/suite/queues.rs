//! The current build continues the queue consumers and the sink of a database that a release wrote.

use serde_json::json;

use crate::harness::broker::Broker;
use crate::harness::build::Build::Current;
use crate::harness::database::{Database, Dialect};
use crate::harness::events::{Event, garbled};
use crate::harness::release::Release;

on_both_databases! { since V0_1_1:
    dead_letters_keep_their_origin,
    refused_event_still_blocks_its_key,
    queue_still_limits_pruning,
    pending_work_completes,
}

async fn dead_letters_keep_their_origin(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let shown =
        Current.cli_json(&database, &format!("dlq show {}", database.dead_letter("garbled").await)).await;
    assert_eq!([&shown["source"], &shown["message_id"]], ["folder:payments", "id-garbled"], "{shown}");
}

async fn refused_event_still_blocks_its_key(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let events = Current.cli_json(&database, "outbox list --via billing").await;
    assert_eq!([&events[0]["state"], &events[1]["state"]], ["refused", "blocked"], "{events}");
    assert_eq!(events[1]["blocked_by"], events[0]["id"]);
}

async fn queue_still_limits_pruning(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let limit = &Current.cli_json(&database, "prune payments --dry-run").await[0]["held_back_by"];
    assert_eq!(limit["topic"], "folder:payments", "{limit}");
    assert!(limit["caught_up_at"].is_string(), "{limit}");
}

/// One test, because a worker resumes all kinds of pending work at once.
async fn pending_work_completes(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let stored_ids = database.column("event_id", "handstamp.sink_outbox ORDER BY id").await;
    // Before the worker starts, so that the outcome is the same whether or not it retries them by itself.
    for event in ["declined", "bounced"] {
        Current
            .cli_json(&database, &format!("dlq replay --no-wait {}", database.dead_letter(event).await))
            .await;
    }
    let broker = Broker::new();
    broker.publish("payments", &Event::new("payments", "paid-1").queued("a"));
    broker.publish("payments", &garbled());
    broker.publish("transfers", &Event::crashing());

    let worker = Current.queue_worker(&database, &broker).await;
    broker.wait_until_acknowledged().await;
    let open =
        "handstamp.dead_letters WHERE closed_at IS NULL AND source LIKE 'folder:%' AND reason <> 'crashed'";
    database.wait_for_count(&format!("{open} AND reason <> 'decode'"), 0).await;
    database.wait_for_count("handstamp.sink_outbox WHERE topic = 'receipts'", 0).await;
    // The worker clears the count only if it recognises the message.
    let crashes = "handstamp.crashes JOIN handstamp.consumers c ON c.id = consumer WHERE name = 'transfers'";
    database.wait_for_count(crashes, 0).await;
    worker.stop().await;

    assert_eq!(database.count(open).await, 1, "the garbled message is parked once");
    assert_eq!(database.applied(Current, "payments").await, ["payments:declined", "payments:behind"]);
    assert_eq!(database.applied(Current, "exports").await, ["exports:id-1", "exports:id-2"]);
    let mut transfers = database.applied(Current, "transfers").await;
    transfers.sort();
    assert_eq!(transfers, ["transfers:bounced", "transfers:crashing"]);

    let sent = broker.sent();
    assert_eq!(sent.len(), 4, "two stored receipts and two of replays: {sent:?}");
    for (index, payload) in ["payments:paid-1", "payments:paid-2"].into_iter().enumerate() {
        let (id, headers) = (&stored_ids[index], json!({ "kind": "receipt" }));
        let expected = json!({ "event_id": id, "topic": "receipts", "key": "customer", "payload": payload, "headers": headers });
        assert_eq!(sent[index], expected);
    }
}
