//! The current build continues a release's dead letters of every reason, and its jobs in every state.

use crate::harness::broker::Broker;
use crate::harness::build::Build::Current;
use crate::harness::build::Server;
use crate::harness::database::{Database, Dialect};
use crate::harness::release::Release;

on_both_databases! { since V0_1_7:
    dead_letters_keep_their_reasons,
    dead_letters_can_be_replayed,
    jobs_keep_every_state,
    only_unfinished_jobs_run,
    schedules_keep_their_rules,
}

per_release! { since V0_1_7:
    calls_stay_in_doubt,
}

async fn dead_letters_keep_their_reasons(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let letters = Current.cli_json(&database, "dlq list --limit 1000").await;
    let letters = letters.as_array().expect("a list");
    let mut expected = vec![
        ("claims", "key"),
        ("claims", "decode"),
        ("claims", "tombstone"),
        ("claims", "filter"),
        ("claims", "collision"),
        ("claims", "rejected"),
        ("claims", "stuck"),
        ("claims", "transaction_ended_by_handler"),
        ("revisions", "version"),
        ("appeals", "crashed"),
        ("archives", "late"),
        ("orders", "failed"),
        ("orders", "blocked"),
        ("ledger", "early"),
    ];
    expected.extend((dialect == Dialect::Postgres).then_some(("wires", "unknown")));
    for (consumer, reason) in expected {
        let letter =
            letters.iter().find(|letter| letter["consumer"] == consumer && letter["reason"] == reason);
        let id = &letter.unwrap_or_else(|| panic!("`{consumer}` has no dead letter for `{reason}`"))["id"];
        let shown = Current.cli_json(&database, &format!("dlq show {id}")).await;
        assert_eq!(shown["payload"].is_null(), reason == "tombstone", "{shown}");
    }
}

async fn dead_letters_can_be_replayed(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let (topic, broker) = (handstamp_tests::TestTopic::create(1).await, Broker::new());
    database.execute(&format!("UPDATE handstamp.outbox SET topic = '{}'", topic.name())).await;
    let claims = Server::start(Current.service(&database, &["claim-worker", topic.name()])).await;
    let appeals = Server::start(Current.service(&database, &["appeal-worker", broker.path()])).await;
    for (consumer, reason) in [
        ("claims", "rejected"),
        ("claims", "stuck"),
        ("claims", "transaction_ended_by_handler"),
        ("appeals", "crashed"),
    ] {
        let rows = format!("{} AND reason = '{reason}'", Database::open_rows(consumer));
        let id = database.column("id", &rows).await.concat();
        Current.cli_json(&database, &format!("dlq replay --no-wait {id}")).await;
        database.wait_for_count(&rows, 0).await;
    }
    claims.stop().await;
    appeals.stop().await;
    // The handler of `committed` had committed its event key.
    assert_eq!(database.applied(Current, "").await, ["claims:refused", "claims:stuck", "appeals:crashed"]);
}

async fn jobs_keep_every_state(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    // The lease of `running` has then not expired.
    database.postpone(1).await;
    for (id, state) in [
        ("waiting", "waiting"),
        ("running", "running"),
        ("retrying", "retrying"),
        ("stopped", "stopped"),
        ("refused", "failed"),
        ("cancelled", "cancelled"),
        ("recovered", "applied"),
    ] {
        let job = Current.cli_json(&database, &format!("jobs show --consumer labels --id {id}")).await;
        assert_eq!(job["state"], state, "{job}");
    }
}

async fn only_unfinished_jobs_run(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let worker = Server::start(Current.service(&database, &["label-worker"])).await;
    database.wait_for_count(&format!("{} AND replay_at IS NOT NULL", Database::open_rows("labels")), 0).await;
    worker.stop().await;
    let mut applied = database.applied(Current, "").await;
    applied.sort();
    assert_eq!(applied, ["labels:retrying", "labels:running", "labels:waiting"]);
}

async fn schedules_keep_their_rules(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    let timers = Current.cli_json(&database, "timers list --consumer labels").await;
    let timers = timers.as_array().expect("a list").iter();
    let mut rules: Vec<_> = timers.filter_map(|timer| timer["schedule"].as_str()).collect();
    rules.sort_unstable();
    assert_eq!(rules, ["at 0 0 29 2 * in Europe/Berlin", "every 7 days"]);
}

async fn calls_stay_in_doubt(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    let worker = Server::start(Current.service(&database, &["wire-worker"])).await;
    for consumer in ["wires", "recalls"] {
        database
            .wait_for_count(&format!("{} AND replay_at IS NOT NULL", Database::open_rows(consumer)), 0)
            .await;
    }
    assert_eq!(database.applied(Current, "wires").await, ["wires:calling"]);
    assert_eq!(database.applied(Current, "recalls").await, [""; 0]);

    // Release 0.1.7 has submitted the failure job, which waits for an operator. Later ones wait with the job itself.
    let (consumer, verdict) = if release == Release::V0_1_7 {
        ("recalls", "dlq replay")
    } else {
        ("wires", "dlq drop --not-acted --yes")
    };
    let rows = format!("{} AND reason = 'unknown'", Database::open_rows(consumer));
    let id = database.column("id", &rows).await.concat();
    Current.cli_json(&database, &format!("{verdict} {id}")).await;
    database.wait_for_count(&Database::open_rows("recalls"), 0).await;
    worker.stop().await;
    assert_eq!(database.applied(Current, "recalls").await, ["recalls:in-doubt"]);
}
