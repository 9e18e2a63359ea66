//! The current build continues a release's switches, and knows what happened to its consumers' event keys.

use handstamp_tests::TestTopic;

use crate::harness::PREDECESSOR;
use crate::harness::build::Build::Current;
use crate::harness::build::Server;
use crate::harness::database::{Database, Dialect};
use crate::harness::events::Event;
use crate::harness::release::Release;

on_both_databases! { since V0_1_7:
    imported_ids_are_duplicates,
    open_switch_still_needs_its_claim,
    switches_continue,
    key_history_comes_from_the_audit_log,
}

async fn imported_ids_are_duplicates(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    for consumer in ["imported", "usage"] {
        for (id, expected) in [("old", "duplicate"), ("new", "applied")] {
            let disposition = Current.apply(&database, consumer, &Event::new(consumer, id).message()).await;
            assert_eq!(disposition, expected, "{consumer}: {id}");
        }
    }
}

async fn open_switch_still_needs_its_claim(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let message = Event::new("billing", "old").message().to_string();
    let refused =
        Current.service(&database, &["apply", "billing", &message]).output().await.expect("start it");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("end-switch"), "{}: {error}", refused.status);
}

/// Both switches follow the predecessor on a new topic, and the ended one opens again for it.
async fn switches_continue(release: Release, dialect: Dialect) {
    let (database, topic) = (Database::from_fixture(release, dialect).await, TestTopic::create(1).await);
    database.execute("DELETE FROM handstamp.outbox").await;
    let events = ["old", "ahead", "taken-over", "new"].map(|id| Event::new("billing", id).record());
    topic.produce_all(events).await;
    topic.commit_offset(PREDECESSOR, 0, 0).await;
    let worker = Server::start(Current.service(&database, &["switch-worker", topic.name()])).await;
    database.wait_for_count("applied WHERE idempotency_key IN ('billing:new', 'usage:new')", 2).await;
    worker.stop().await;
    assert_eq!(database.applied(Current, "").await.len(), 2);
    let mut consumers = database.column("consumer", "processed WHERE id = 'new'").await;
    consumers.sort_unstable();
    assert_eq!(consumers, ["billing", "usage"]);
}

async fn key_history_comes_from_the_audit_log(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    // Before 0.2, only the log had these events, and it may have been trimmed or had another name for a consumer.
    let is_older = release < Release::V0_2_0;
    let untracked = database.count("handstamp.key_history WHERE event = 'untracked'").await;
    assert_eq!(untracked, if is_older { database.count("handstamp.consumers").await } else { 0 });
    let history = "handstamp.key_history JOIN handstamp.consumers ON id = consumer WHERE event <> 'untracked' ORDER BY 1";
    let mut expected =
        vec!["forgetful forgotten", "mirror upsert", "rekeyed key_changed", "revisions offsets_set"];
    expected.extend(is_older.then_some("well-named renamed"));
    assert_eq!(database.column("name || ' ' || event", history).await, expected);
}
