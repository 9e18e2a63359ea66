//! The current build continues from a database that the release wrote. `record_release.rs` shows its content.

use handstamp_tests::TestTopic;
use serde_json::{Value, json};

use crate::harness::build::Build::{Current, Released};
use crate::harness::build::run;
use crate::harness::database::{Database, Dialect};
use crate::harness::events::{Event, WITHOUT_FINGERPRINT, key_samples, undecodable};
use crate::harness::wait_until_consumed;

macro_rules! on_both_databases {
    ($($test:ident,)*) => {$(
        mod $test {
            #[tokio::test]
            async fn postgres() {
                super::$test(super::Dialect::Postgres).await;
            }

            #[tokio::test]
            async fn sqlite() {
                super::$test(super::Dialect::Sqlite).await;
            }
        }
    )*};
}

on_both_databases! {
    old_events_are_duplicates,
    changed_payloads_are_collisions,
    idempotency_keys_are_unchanged,
    derived_event_ids_are_unchanged,
    versions_still_reject_stale_events,
    stored_results_are_readable,
    dead_letters_keep_their_message,
    parked_messages_are_not_parked_again,
    pending_work_completes,
}

async fn upgraded(dialect: Dialect) -> Database {
    Database::from_fixture(dialect, Current).await
}

async fn apply(database: &Database, event: Event) -> String {
    Current.apply(database, event.consumer, &event.message()).await
}

async fn assert_no_effects(database: &Database) {
    assert_eq!(database.applied(Current, "").await, Vec::<String>::new());
}

async fn old_events_are_duplicates(dialect: Dialect) {
    let database = upgraded(dialect).await;
    for (consumer, message) in key_samples(dialect) {
        assert_eq!(Current.apply(&database, consumer, &message).await, "duplicate", "{consumer}: {message}");
    }
    assert_no_effects(&database).await;
}

async fn changed_payloads_are_collisions(dialect: Dialect) {
    let database = upgraded(dialect).await;
    let mut collisions = 0;
    for (consumer, mut message) in key_samples(dialect) {
        // Trailing whitespace changes the fingerprint but not the key.
        message["payload"] = format!("{} ", message["payload"].as_str().expect("a text payload")).into();
        let collides = !WITHOUT_FINGERPRINT.contains(&consumer);
        let expected = if collides { "parked" } else { "duplicate" };
        assert_eq!(Current.apply(&database, consumer, &message).await, expected, "{consumer}: {message}");
        collisions += usize::from(collides);
    }
    assert_eq!(database.count("handstamp.dead_letters WHERE reason = 'collision'").await, collisions);
    assert_no_effects(&database).await;
}

/// External providers deduplicate by these keys.
async fn idempotency_keys_are_unchanged(dialect: Dialect) {
    let database = upgraded(dialect).await;
    database.execute("DELETE FROM handstamp.inbox").await;
    if dialect == Dialect::Postgres {
        database.execute("DELETE FROM handstamp.inbox_by_day").await;
    }
    for (consumer, message) in key_samples(dialect) {
        assert_eq!(Current.apply(&database, consumer, &message).await, "applied", "{consumer}: {message}");
    }
    assert_eq!(database.applied(Current, "key-").await, database.applied(Released, "key-").await);
}

/// Downstream consumers deduplicate by these ids.
async fn derived_event_ids_are_unchanged(dialect: Dialect) {
    let database = upgraded(dialect).await;
    let released = database.column("event_id", "handstamp.outbox").await;
    for table in ["inbox", "results", "outbox"] {
        database.execute(&format!("DELETE FROM handstamp.{table}")).await;
    }
    assert_eq!(apply(&database, Event::invoiced()).await, "applied");
    assert_eq!(database.column("event_id", "handstamp.outbox").await, released);
}

async fn versions_still_reject_stale_events(dialect: Dialect) {
    let database = upgraded(dialect).await;
    assert_eq!(apply(&database, Event::versioned("profiles", 4)).await, "stale");
    assert_eq!(apply(&database, Event::versioned("profiles", 6)).await, "applied");
    assert_eq!(apply(&database, Event::dated(11)).await, "stale");
    assert_eq!(apply(&database, Event::dated(13)).await, "applied");
}

async fn stored_results_are_readable(dialect: Dialect) {
    let database = upgraded(dialect).await;
    let message = Event::invoiced().message().to_string();
    assert_eq!(run(Current.service(&database, &["result", &message])).await, "invoice 42");
}

async fn dead_letters_keep_their_message(dialect: Dialect) {
    let database = upgraded(dialect).await;
    let show = format!("dlq show {} --json", database.dead_letter("binary").await);
    let shown: Value =
        serde_json::from_str(&run(Current.cli_on(&database, &show)).await).expect("JSON output");
    for (pointer, expected) in [
        ("/reason", json!("decode")),
        ("/payload/hex", json!("ff00")),
        ("/message_key/hex", json!("fe")),
        ("/headers/2/name/text", json!("null")),
        ("/headers/2/value", Value::Null),
        ("/headers/3/name/hex", json!("fd")),
        ("/headers/3/value/hex", json!("fc")),
    ] {
        assert_eq!(shown.pointer(pointer), Some(&expected), "{pointer} in {shown}");
    }
}

async fn parked_messages_are_not_parked_again(dialect: Dialect) {
    let database = upgraded(dialect).await;
    let before = database.count("handstamp.dead_letters").await;
    Current.apply(&database, "orders", &undecodable()).await;
    assert_eq!(database.count("handstamp.dead_letters").await, before);
}

/// One test, because a worker resumes all kinds of pending work at once.
async fn pending_work_completes(dialect: Dialect) {
    let database = upgraded(dialect).await;
    let (topic, invoices) = (TestTopic::create(1).await, TestTopic::create(1).await);
    database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", invoices.name())).await;
    let outbox_id = database.column("event_id", "handstamp.outbox").await.pop().expect("an outbox row");
    let events = [Event::new("orders", "done"), Event::versioned("ledger", 1), Event::versioned("ledger", 2)];
    topic.produce_all(events.iter().map(Event::record)).await;

    let worker = Current.worker(&database, &topic).await;
    wait_until_consumed(&topic, 1).await;
    database.wait_for_count("applied WHERE idempotency_key = 'orders:requested'", 1).await;
    run(Current.cli_on(&database, &format!("dlq replay {}", database.dead_letter("failed").await))).await;
    let pending = "closed_at IS NULL AND reason IN ('stored', 'early', 'failed', 'blocked')";
    database.wait_for_count(&format!("handstamp.dead_letters WHERE {pending}"), 0).await;
    database.wait_for_count("handstamp.outbox", 0).await;
    worker.stop().await;

    assert_eq!(
        database.applied(Current, "orders").await,
        ["orders:requested", "orders:failed", "orders:blocked"]
    );
    assert_eq!(database.applied(Current, "ledger").await, ["ledger:v2", "ledger:v3"]);
    assert_eq!(database.applied(Current, "reports:stored").await, ["reports:stored-1", "reports:stored-2"]);
    assert_eq!(database.applied(Current, "reports").await.len(), 3, "two stored reports and one enqueued");

    let sent = invoices.read_all().await.pop().expect("the outbox row was published");
    assert_eq!((sent.key, sent.payload), (Some("customer".into()), Some("invoice 42".into())));
    for (name, value) in [("event_id", &*outbox_id), ("kind", "invoice")] {
        assert!(sent.headers.contains(&(name.into(), Some(value.into()))), "{name} in {:?}", sent.headers);
    }
}

#[tokio::test]
async fn unanswered_call_is_repeated_with_on_unknown_retry() {
    let database = upgraded(Dialect::Postgres).await;
    assert_eq!(
        apply(&database, Event::fragile("charges", "unanswered")).await,
        "repeating the call\napplied"
    );
    assert_eq!(database.applied(Current, "").await, ["charges:unanswered"]);
    assert_eq!(database.count("handstamp.leases WHERE idempotency_key = 'charges:unanswered'").await, 0);
}

#[tokio::test]
async fn unanswered_call_is_parked_with_on_unknown_park() {
    let database = upgraded(Dialect::Postgres).await;
    assert_eq!(apply(&database, Event::fragile("refunds", "unanswered")).await, "parked");
    assert_eq!(database.count("handstamp.dead_letters WHERE reason = 'unknown'").await, 1);
    assert_no_effects(&database).await;
}

#[tokio::test]
async fn confirmed_call_is_not_repeated() {
    let database = upgraded(Dialect::Postgres).await;
    assert_eq!(apply(&database, Event::fragile("charges", "confirmed")).await, "applied");
    assert_no_effects(&database).await;
}
