//! The current build continues from a database that a release wrote. `recorder/` shows its content.

use std::collections::BTreeSet;

use handstamp_tests::TestTopic;
use serde_json::{Value, json};

use crate::harness::build::Build::{Current, Released};
use crate::harness::build::run;
use crate::harness::database::{Database, Dialect};
use crate::harness::events::{
    Event, WITHOUT_FINGERPRINT, encoding_samples, key_samples, keyless, undecodable,
};
use crate::harness::release::Release;
use crate::harness::wait_until_consumed;

on_both_databases! { since V0_1_0:
    old_events_are_duplicates,
    added_whitespace_collides_only_with_raw_fingerprints,
    idempotency_keys_are_unchanged,
    derived_event_ids_are_unchanged,
    versions_still_reject_stale_events,
    stored_results_are_readable,
    dead_letters_keep_their_message,
    parked_messages_are_not_parked_again,
    pending_work_completes,
}

on_both_databases! { since V0_1_1:
    canonical_fingerprints_tell_resends_from_collisions,
    keyless_messages_are_not_parked_again,
}

on_both_databases! { since V0_1_2:
    entities_keep_the_form_of_their_version,
}

per_release! { since V0_1_0:
    unanswered_call_is_repeated_with_on_unknown_retry,
    unanswered_call_is_parked_with_on_unknown_park,
    confirmed_call_is_not_repeated,
}

#[test]
fn every_recorded_release_is_tested() {
    let folders =
        std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/released")).expect("read the folder");
    let recorded: BTreeSet<_> = folders.map(|folder| folder.expect("read the folder").path()).collect();
    assert_eq!(recorded, Release::ALL.map(|release| release.file("")).into());
}

/// Consumer 0 is the application.
const HANDLER_EVENTS: &str = "handstamp.outbox WHERE consumer <> 0";
const KEY_COLLISIONS: &str = "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
    WHERE reason = 'collision' AND name LIKE 'key-%'";

async fn upgraded(release: Release, dialect: Dialect) -> Database {
    Database::from_fixture(release, dialect).await
}

async fn apply(database: &Database, event: Event) -> String {
    Current.apply(database, event.consumer, &event.message()).await
}

async fn assert_no_effects(database: &Database) {
    assert_eq!(database.applied(Current, "").await, Vec::<String>::new());
}

async fn old_events_are_duplicates(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    for (consumer, message) in key_samples(release, dialect) {
        assert_eq!(Current.apply(&database, consumer, &message).await, "duplicate", "{consumer}: {message}");
    }
    assert_no_effects(&database).await;
}

async fn added_whitespace_collides_only_with_raw_fingerprints(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let mut collisions = 0;
    // Whitespace is significant in Protobuf and gzip.
    for (consumer, mut message) in key_samples(release, dialect)
        .into_iter()
        .filter(|(name, message)| *name != "key-protobuf" && message["payload"].is_string())
    {
        // Trailing whitespace changes the raw fingerprint, but neither the canonical one nor the key.
        message["payload"] = format!("{} ", message["payload"].as_str().expect("a text payload")).into();
        let collides = release < Release::V0_1_1 && !WITHOUT_FINGERPRINT.contains(&consumer);
        let expected = if collides { "parked" } else { "duplicate" };
        assert_eq!(Current.apply(&database, consumer, &message).await, expected, "{consumer}: {message}");
        collisions += usize::from(collides);
    }
    assert_eq!(database.count(KEY_COLLISIONS).await, collisions);
    assert_no_effects(&database).await;
}

async fn canonical_fingerprints_tell_resends_from_collisions(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let samples = encoding_samples(release, dialect);
    for sample in &samples {
        for (message, expected) in [(&sample.equivalent, "duplicate"), (&sample.different, "parked")] {
            let disposition = Current.apply(&database, sample.consumer, message).await;
            assert_eq!(disposition, expected, "{}: {message}", sample.consumer);
        }
    }
    assert_eq!(database.count(KEY_COLLISIONS).await, samples.len());
    assert_no_effects(&database).await;
}

/// External providers deduplicate by these keys.
async fn idempotency_keys_are_unchanged(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    database.execute("DELETE FROM handstamp.inbox").await;
    if dialect == Dialect::Postgres {
        database.execute("DELETE FROM handstamp.inbox_by_day").await;
    }
    for (consumer, message) in key_samples(release, dialect) {
        assert_eq!(Current.apply(&database, consumer, &message).await, "applied", "{consumer}: {message}");
    }
    assert_eq!(database.applied(Current, "key-").await, database.applied(Released, "key-").await);
}

/// Downstream consumers deduplicate by these ids.
async fn derived_event_ids_are_unchanged(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let released = database.column("event_id", HANDLER_EVENTS).await;
    for table in ["inbox", "results", "outbox"] {
        database.execute(&format!("DELETE FROM handstamp.{table}")).await;
    }
    assert_eq!(apply(&database, Event::invoiced()).await, "applied");
    assert_eq!(database.column("event_id", "handstamp.outbox").await, released);
}

async fn versions_still_reject_stale_events(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    assert_eq!(apply(&database, Event::versioned("profiles", 4)).await, "stale");
    assert_eq!(apply(&database, Event::versioned("profiles", 6)).await, "applied");
    assert_eq!(apply(&database, Event::dated(11)).await, "stale");
    assert_eq!(apply(&database, Event::dated(13)).await, "applied");
}

async fn entities_keep_the_form_of_their_version(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    assert_eq!(apply(&database, Event::undated()).await, "parked");
    assert_eq!(
        database.count(&format!("{} AND reason = 'version'", Database::open_rows("profiles"))).await,
        1
    );
}

async fn stored_results_are_readable(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let message = Event::invoiced().message().to_string();
    assert_eq!(run(Current.service(&database, &["result", &message])).await, "invoice 42");
}

async fn dead_letters_keep_their_message(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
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

async fn parked_messages_are_not_parked_again(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let before = database.count("handstamp.dead_letters").await;
    Current.apply(&database, "orders", &undecodable()).await;
    assert_eq!(database.count("handstamp.dead_letters").await, before);
}

async fn keyless_messages_are_not_parked_again(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    Current.apply(&database, "orders", &keyless()).await;
    assert_eq!(database.count(&format!("{} AND reason = 'key'", Database::open_rows("orders"))).await, 1);
}

/// One test, because a worker resumes all kinds of pending work at once.
async fn pending_work_completes(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let (topic, invoices) = (TestTopic::create(1).await, TestTopic::create(1).await);
    database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", invoices.name())).await;
    let outbox_id = database.column("event_id", HANDLER_EVENTS).await.pop().expect("an outbox row");
    let events = [Event::new("orders", "done"), Event::versioned("ledger", 1), Event::versioned("ledger", 2)];
    topic.produce_all(events.iter().map(Event::record)).await;

    let worker = Current.worker(&database, &topic).await;
    wait_until_consumed(&database, &topic, 1).await;
    database.wait_for_count("applied WHERE idempotency_key = 'orders:requested'", 1).await;
    run(Current.cli_on(&database, &format!("dlq replay {}", database.dead_letter("failed").await))).await;
    let pending = "closed_at IS NULL AND reason IN ('stored', 'early', 'failed', 'blocked')
        AND consumer IN (SELECT id FROM handstamp.consumers WHERE name IN ('orders', 'reports', 'ledger'))";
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

    let sent = invoices.read_all().await.into_iter().rfind(|record| record.key == Some("customer".into()));
    let sent = sent.expect("the outbox row was published");
    assert_eq!(sent.payload, Some("invoice 42".into()));
    for (name, value) in [("event_id", &*outbox_id), ("kind", "invoice")] {
        assert!(sent.headers.contains(&(name.into(), Some(value.into()))), "{name} in {:?}", sent.headers);
    }
}

async fn unanswered_call_is_repeated_with_on_unknown_retry(release: Release) {
    let database = upgraded(release, Dialect::Postgres).await;
    assert_eq!(
        apply(&database, Event::fragile("charges", "unanswered")).await,
        "repeating the call\napplied"
    );
    assert_eq!(database.applied(Current, "").await, ["charges:unanswered"]);
    assert_eq!(database.count("handstamp.leases WHERE idempotency_key LIKE '%charges:unanswered'").await, 0);
}

async fn unanswered_call_is_parked_with_on_unknown_park(release: Release) {
    let database = upgraded(release, Dialect::Postgres).await;
    assert_eq!(apply(&database, Event::fragile("refunds", "unanswered")).await, "parked");
    assert_eq!(
        database.count(&format!("{} AND reason = 'unknown'", Database::open_rows("refunds"))).await,
        1
    );
    assert_no_effects(&database).await;
}

async fn confirmed_call_is_not_repeated(release: Release) {
    let database = upgraded(release, Dialect::Postgres).await;
    assert_eq!(apply(&database, Event::fragile("charges", "confirmed")).await, "applied");
    assert_no_effects(&database).await;
}
