//! The current build recognises a release's tenants, and continues its repairs.

use handstamp_tests::{TestTopic, kafka_brokers};
use serde_json::json;

use crate::harness::build::Build::Current;
use crate::harness::build::{Server, run};
use crate::harness::database::{Database, Dialect};
use crate::harness::events::{Event, of_tenant};
use crate::harness::release::Release;
use crate::harness::wait_until_consumed;

on_both_databases! { since V0_3_0:
    fingerprints_keep_their_tenant,
    old_and_new_jobs_share_their_tenants_turn,
    repairs_run_once,
}

per_release! { since V0_3_0:
    taken_permit_delays_only_its_tenant,
}

async fn fingerprints_keep_their_tenant(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    for (tenant, expected) in [("north", "duplicate"), ("south", "parked")] {
        assert_eq!(Current.apply(&database, "sales", &of_tenant(tenant, "sold")).await, expected, "{tenant}");
    }
}

async fn old_and_new_jobs_share_their_tenants_turn(release: Release, dialect: Dialect) {
    let database = Database::from_fixture(release, dialect).await;
    run(Current.service(&database, &["stocktakes", "north-4"])).await;
    let jobs = Database::open_rows("stocktakes");
    assert_eq!(database.column("count(*)", &format!("{jobs} GROUP BY turn ORDER BY 1")).await, ["1", "4"]);
    let tenants = Current.cli_json(&database, "tenants stocktakes").await;
    let tenants = tenants.as_array().expect("a list");
    let mut waiting: Vec<_> = tenants.iter().map(|row| json!([row["tenant"], row["waiting"]])).collect();
    waiting.sort_by_key(ToString::to_string);
    assert_eq!(waiting, [json!(["north", 4]), json!(["south", 1])]);

    let worker = Server::start(Current.service(&database, &["stocktake-worker"])).await;
    database.wait_for_count(&jobs, 0).await;
    worker.stop().await;
    let applied = database.applied(Current, "stocktakes:").await;
    assert!(applied.len() == 5 && applied[..2].contains(&"stocktakes:south-1".to_owned()), "{applied:?}");
}

async fn repairs_run_once(release: Release, dialect: Dialect) {
    let (database, topic) = (Database::from_fixture(release, dialect).await, TestTopic::create(1).await);
    database.execute("DELETE FROM handstamp.outbox").await;
    topic.produce(Event::new("sales", "swallowed").record().key("a").header("tenant", "north")).await;
    let worker = Server::start(Current.service(&database, &["sale-worker", topic.name()])).await;
    wait_until_consumed(&database, &topic, 1).await;
    database.wait_for_count(&Database::open_rows("sales"), 0).await;

    let selection = format!("--topic {} --event-key swallowed --brokers {}", topic.name(), kafka_brokers());
    let report = Current
        .cli_json(&database, &format!("reapply sales {selection} --reason test --same-outputs --yes"))
        .await;
    assert_eq!(report["already_reapplied"], 1, "{report}");
    worker.stop().await;
    assert_eq!(database.applied(Current, "sales:").await, ["sales:garbled-sale", "sales:after-garbled"]);
}

/// The limit is one call an hour for each tenant, and the release made one for `north` ten minutes ago.
async fn taken_permit_delays_only_its_tenant(release: Release) {
    let database = Database::from_fixture(release, Dialect::Postgres).await;
    let message = of_tenant("north", "second").to_string();
    let refused = Current.service(&database, &["apply", "texts", &message]).output().await.expect("start it");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && error.contains("rate_limit"), "{}: {error}", refused.status);
    assert_eq!(Current.apply(&database, "texts", &of_tenant("south", "third")).await, "applied");
    assert_eq!(database.applied(Current, "").await, ["texts:third"]);
}
