//! The current build keeps the keys that a release held, its pause or slowdown, and its jobs that wait or share an id.

use handstamp_tests::TestTopic;

use crate::harness::build::Build::{Current, Released};
use crate::harness::build::Server;
use crate::harness::database::{Database, Dialect};
use crate::harness::release::Release;

on_both_databases! { since V0_2_0:
    keys_stay_held_until_their_dead_letter_closes,
    jobs_wait_behind_postponed_and_failed_ones,
    an_upgrade_ends_a_slowdown_but_no_pause,
    an_id_with_several_rows_applies_once,
    failed_period_runs_once,
}

per_release! { since V0_2_0:
    calls_in_doubt_keep_their_keys_held,
}

const BOTH: &[&str] = &["accounts", "cards"];
const KEYED: &[&str] = &["cards"];

/// Each message key, the reason of its first dead letter, and the consumers in which that held the key in 0.2.
const KEYS: [(&str, &str, &[&str]); 15] = [
    ("keyless", "key", KEYED),
    ("unreadable", "decode", BOTH),
    ("", "decode", BOTH),
    ("deleted", "tombstone", BOTH),
    ("deleted-keyless", "tombstone", BOTH),
    ("ambiguous", "filter", BOTH),
    ("unversioned", "version", BOTH),
    ("colliding", "collision", KEYED),
    ("late", "late", BOTH),
    ("refused", "rejected", KEYED),
    ("refused-resent", "rejected", KEYED),
    ("stopped", "failed", BOTH),
    ("stuck", "stuck", BOTH),
    ("committed", "transaction_ended_by_handler", &[]),
    ("crashed", "crashed", BOTH),
];

/// The keys that later releases do not hold.
const FREED: [&str; 6] = ["keyless", "", "deleted-keyless", "colliding", "refused", "refused-resent"];

/// Loads a fixture without the events for topics that no longer exist.
async fn upgraded(release: Release, dialect: Dialect) -> Database {
    let database = Database::from_fixture(release, dialect).await;
    database.execute("DELETE FROM handstamp.outbox").await;
    database
}

fn effect(key: &str) -> String {
    format!("applied WHERE idempotency_key = '{key}'")
}

async fn keys_stay_held_until_their_dead_letter_closes(release: Release, dialect: Dialect) {
    let (database, topic) = (upgraded(release, dialect).await, TestTopic::create(1).await);
    let worker = Server::start(Current.service(&database, &["hold-worker", topic.name()])).await;
    let is_0_2 = release == Release::V0_2_0;
    // A later release has recorded the build that crashed, so this one tries that message again.
    let keys = Vec::from_iter(KEYS.into_iter().filter(|(key, ..)| is_0_2 || *key != "crashed"));
    let retried: &[_] = if is_0_2 { &["retrying"] } else { &["retrying", "crashed"] };
    for &consumer in BOTH {
        // These have a scheduled retry, or a dead letter that was dropped.
        for key in retried.iter().chain(&["retrying-dropped"]) {
            database.wait_for_count(&effect(&format!("{consumer}:after-{key}")), 1).await;
        }
        database
            .wait_for_count(&format!("{} AND replay_at IS NOT NULL", Database::open_rows(consumer)), 0)
            .await;
        let mut applied = database.applied(Current, &format!("{consumer}:")).await;
        applied.retain(|key| !key.ends_with("-dropped"));
        applied.sort_by_key(|key| key.ends_with("crashed"));
        let expected =
            retried.iter().flat_map(|id| [format!("{consumer}:{id}"), format!("{consumer}:after-{id}")]);
        assert_eq!(applied, Vec::from_iter(expected));

        if is_0_2 {
            // It left the dropped message's resend waiting.
            let resend = database.first_row_of_key(consumer, "retrying-dropped").await;
            assert_eq!(Current.cli_json(&database, &format!("dlq show {resend}")).await["reason"], "resent");
            Current.cli_json(&database, &format!("dlq drop --yes {resend}")).await;
        }
        assert_eq!(database.count(&effect(&format!("{consumer}:retrying-dropped"))).await, 0);

        for &(key, reason, held_in) in &keys {
            let successor = format!("{consumer}:after-{key}");
            let was_applied = database.applied(Released, &successor).await.contains(&successor);
            let is_held = held_in.contains(&consumer) && (is_0_2 || !FREED.contains(&key));
            assert_eq!(was_applied, !is_held, "{successor}");
            assert_eq!(database.count(&effect(&successor)).await, usize::from(was_applied), "{successor}");

            let letter = database.first_row_of_key(consumer, key).await;
            let shown = Current.cli_json(&database, &format!("dlq show {letter}")).await;
            assert_eq!(
                (&shown["reason"], &shown["needs_operator"]),
                (&reason.into(), &true.into()),
                "{shown}"
            );
            let rows = format!("{} AND message_key = {}", Database::open_rows(consumer), database.bytes(key));
            let successor_key = database.bytes(&format!("after-{key}"));
            let letters = format!("{rows} AND (substr(event_key, 2) = {successor_key}) IS NOT TRUE");
            let letters = database.column("id", &letters).await.join(" ");
            Current.cli_json(&database, &format!("dlq drop --yes {letters}")).await;
        }
        // The operator has stopped this successor too.
        database.wait_for_count(&Database::open_rows(consumer), 1).await;
        let stopped = database.first_row_of_key(consumer, "stopped").await;
        Current.cli_json(&database, &format!("dlq replay {stopped}")).await;
        for (key, ..) in KEYS {
            assert_eq!(
                database.count(&effect(&format!("{consumer}:after-{key}"))).await,
                1,
                "{consumer}: {key}"
            );
        }
    }
    worker.stop().await;
}

async fn calls_in_doubt_keep_their_keys_held(release: Release) {
    let (database, topic) = (upgraded(release, Dialect::Postgres).await, TestTopic::create(1).await);
    let worker = Server::start(Current.service(&database, &["debit-worker", topic.name()])).await;
    for consumer in ["debits", "card-debits"] {
        let reasons =
            database.column("reason", &format!("{} ORDER BY id", Database::open_rows(consumer))).await;
        assert_eq!(reasons, ["unknown", "blocked"], "{consumer}");
        let letter = database.first_row_of_key(consumer, "unanswered").await;
        Current.cli_json(&database, &format!("dlq replay --no-wait {letter}")).await;
        database.wait_for_count(&Database::open_rows(consumer), 0).await;
        let expected = ["unanswered", "after-unanswered"].map(|id| format!("{consumer}:{id}"));
        assert_eq!(database.applied(Current, consumer).await, expected);
    }
    worker.stop().await;
}

async fn errand_worker(database: &Database) -> Server {
    Server::start(Current.service(database, &["errand-worker"])).await
}

/// The job `refused` holds its key until its failure job has applied, and `postponed` holds its key for a day.
async fn jobs_wait_behind_postponed_and_failed_ones(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let worker = errand_worker(&database).await;
    database.wait_for_count(&effect("errands:after-refused"), 1).await;
    worker.stop().await;
    let effects =
        "applied WHERE idempotency_key LIKE 'errands:%' OR idempotency_key LIKE 'apologies:%' ORDER BY id";
    assert_eq!(database.column("substr(idempotency_key, 1, 7)", effects).await, ["apologi", "errands"]);

    database.postpone(-24).await;
    let worker = errand_worker(&database).await;
    database.wait_for_count(&effect("errands:after-postponed"), 1).await;
    worker.stop().await;
    let expected = ["errands:after-refused", "errands:postponed", "errands:after-postponed"];
    assert_eq!(database.applied(Current, "errands").await, expected);
}

/// The park limit paused a consumer in 0.2, and slows it in later releases.
async fn an_upgrade_ends_a_slowdown_but_no_pause(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let worker = errand_worker(&database).await;
    database.wait_for_count(&effect("errands:after-refused"), 1).await;
    if release == Release::V0_2_0 {
        assert_eq!(
            database.count("handstamp.consumers WHERE name = 'tolls' AND paused IS NOT NULL").await,
            1
        );
        assert_eq!(database.applied(Current, "tolls").await, [""; 0]);
        Current.cli_json(&database, "consumers resume tolls").await;
    }
    database.wait_for_count(&effect("tolls:paused"), 1).await;
    worker.stop().await;
    assert_eq!(database.applied(Current, "tolls").await, ["tolls:paused"]);
}

/// `twice` has two rows with different payloads, and `timed` has a row and a timer.
async fn an_id_with_several_rows_applies_once(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let jobs = "consumer = (SELECT id FROM handstamp.consumers WHERE name = 'copies')";
    let due = format!("{} AND replay_at IS NOT NULL", Database::open_rows("copies"));
    let worker = errand_worker(&database).await;
    database.wait_for_count(&due, 0).await;
    database.execute(&format!("UPDATE handstamp.timers SET due_ms = 0 WHERE {jobs}")).await;
    database.wait_for_count(&format!("handstamp.timers WHERE {jobs}"), 0).await;
    database.wait_for_count(&due, 0).await;
    worker.stop().await;

    let mut applied = database.applied(Current, "copies").await;
    applied.sort();
    assert_eq!(applied, ["copies:timed second", "copies:twice first"]);
    assert_eq!(database.column("reason", &Database::open_rows("copies")).await, ["collision"; 2]);
}

async fn failed_period_runs_once(release: Release, dialect: Dialect) {
    let database = upgraded(release, dialect).await;
    let worker = errand_worker(&database).await;
    database.wait_for_count(&Database::open_rows("backups"), 0).await;
    worker.stop().await;
    assert_eq!(database.applied(Current, "backups").await.len(), 1);
}
