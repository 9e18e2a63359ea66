//! The current build continues the failure jobs of a release, and runs no job that it cancelled or gave up on.

use serde_json::Value;

use crate::harness::build::Build::Current;
use crate::harness::build::{Server, run};
use crate::harness::database::{Database, Dialect};
use crate::harness::release::Release;

on_both_databases! { since V0_1_6:
    jobs_keep_their_states,
    failure_jobs_run_once_and_ended_jobs_never,
}

async fn payout(database: &Database, command: &str, id: &str) -> String {
    run(Current.service(database, &["payout", command, id])).await
}

async fn jobs_keep_their_states(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    for (id, state, has_failure_job) in [
        ("paid", "applied", false),
        ("rejected", "failed", true),
        ("abandoned", "cancelled", true),
        ("withdrawn", "cancelled", false),
        ("delayed", "cancelled", false),
        ("waiting", "waiting", false),
    ] {
        let status: Value = serde_json::from_str(&payout(&database, "status", id).await).expect("a status");
        assert_eq!(status["state"], state, "{id}");
        assert_eq!(status["failure_job"].is_string(), has_failure_job, "{id}");
    }
}

async fn failure_jobs_run_once_and_ended_jobs_never(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    for (id, answer) in [("rejected", "refused"), ("abandoned", "refused"), ("paid", "accepted")] {
        assert_eq!(payout(&database, "submit", id).await, answer, "{id}");
    }
    let worker = Server::start(Current.service(&database, &["payout-worker"])).await;
    let due = "handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
        WHERE name IN ('payouts', 'reversals') AND closed_at IS NULL AND replay_at IS NOT NULL";
    database.wait_for_count(due, 0).await;
    worker.stop().await;

    assert_eq!(database.applied(Current, "payouts").await, ["payouts:waiting"]);
    let mut reversals = database.applied(Current, "reversals").await;
    reversals.sort();
    assert_eq!(reversals, ["reversals:abandoned cancelled", "reversals:rejected rejected"]);
}
