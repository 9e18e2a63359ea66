//! What happens in each trouble, and what is observed. No observation may depend on the machine's speed.

use super::Outcomes;
use super::case::{Case, Kind, Trouble};
use super::shop::{Shop, unfinished};
use crate::harness::build::{Build, Server, run};

const BREAK_WRITES: &str = "ALTER TABLE purchases ADD CONSTRAINT broken CHECK (false)";

/// The default park limit, plus a margin for the calls that start before a pause takes effect.
const CHARGE_BOUND: usize = 150;

/// Runs one case on a new database.
pub async fn observe(case: Case, build: Build) -> Outcomes {
    let mut shop = Shop::new(case, build).await;
    let worker = shop.worker().await;
    match case.trouble {
        Trouble::FailingWrite => failing_write(&mut shop, worker).await,
        Trouble::BadDeploy => bad_deploy(&mut shop, worker).await,
        Trouble::Outage => outage(&mut shop, worker).await,
        Trouble::LostAnswer => lost_answer(&mut shop, worker, "lost,done").await,
        Trouble::LostAnswerThenOutage => lost_answer(&mut shop, worker, "lost,unavailable").await,
        Trouble::ResubmittedId => resubmitted_id(&mut shop, worker).await,
        Trouble::ShutdownDuringWork if case.kind == Kind::Effects => {
            shutdown(&mut shop, worker, "purchases").await;
        }
        Trouble::ShutdownDuringWork => shutdown(&mut shop, worker, "provider.calls").await,
        Trouble::ShutdownBeforeCall => shutdown(&mut shop, worker, "handstamp.leases").await,
        Trouble::AuditTrigger => audit_trigger(&mut shop, worker).await,
    }
    shop.finish().await
}

/// One purchase violates a constraint, which is dropped once the purchase is parked.
async fn failing_write(shop: &mut Shop, worker: Server) {
    shop.database.execute(BREAK_WRITES).await;
    shop.send(1).await;
    shop.wait_for_attempts().await;
    shop.note_reasons().await;
    shop.database.execute("ALTER TABLE purchases DROP CONSTRAINT broken").await;
    shop.wait_for_retries().await;
    worker.stop().await;
    shop.note_charges().await;
}

/// Every call of a backlog succeeds, and its write then fails.
async fn bad_deploy(shop: &mut Shop, worker: Server) {
    let paused = "handstamp.consumers WHERE paused IS NOT NULL";
    let charged = "(SELECT DISTINCT id FROM provider.charges) AS charged";
    shop.database.execute(BREAK_WRITES).await;
    shop.send(200).await;
    // In steps, so that a slow machine does not time out.
    for count in [CHARGE_BOUND / 3, CHARGE_BOUND * 2 / 3, CHARGE_BOUND] {
        shop.wait_until(&format!(
            "EXISTS (SELECT FROM {paused}) OR (SELECT count(*) FROM {charged}) > {count}"
        ))
        .await;
    }
    if shop.database.count(paused).await > 0 {
        worker.wait_for_problem("paused").await;
    }
    worker.stop().await;
    let charged = shop.database.count(charged).await;
    let relation = if charged <= CHARGE_BOUND { "at most" } else { "more than" };
    shop.note("purchases-charged", format!("{relation} {CHARGE_BOUND}"));
}

/// The provider is unavailable until the worker reports an open circuit breaker.
async fn outage(shop: &mut Shop, worker: Server) {
    shop.script("%", "unavailable").await;
    shop.send(8).await;
    worker.wait_for_problem("circuit_open").await;
    shop.database.execute("DELETE FROM provider.scripts").await;
    shop.wait_for_retries().await;
    worker.stop().await;
    shop.note_reasons().await;
    note_charges_under_lease(shop).await;
}

/// The provider acts on a call, but its answer is lost.
async fn lost_answer(shop: &mut Shop, worker: Server, answers: &str) {
    shop.script("%", answers).await;
    shop.send(1).await;
    shop.wait_for_retries().await;
    worker.stop().await;
    shop.note_reasons().await;
    shop.note_count("calls", "provider.calls").await;
}

/// Handlers, and then the application, submit three mails again: one in doubt, one rejected and one stopped.
async fn resubmitted_id(shop: &mut Shop, worker: Server) {
    let (build, mails) = (shop.build, unfinished("mails"));
    let ids = ["mail-unknown", "mail-rejected", "mail-stopped"];
    for (id, answer) in ids.into_iter().zip(["lost", "declined", "unavailable"]) {
        shop.script(id, answer).await;
    }
    assert_eq!(build.submit_to(&shop.database, &["mails", &ids.join(" ")]).await, "accepted");
    shop.database.wait_for_count(&format!("{mails} AND reason <> 'stored'"), ids.len()).await;
    // A running retry would race with the operator.
    worker.stop().await;
    run(build.cli_on(&shop.database, "dlq cancel mails")).await;
    shop.database.execute("DELETE FROM provider.scripts; DELETE FROM provider.calls").await;

    let worker = shop.worker().await;
    // One at a time, so that no purchase shares a batch with one that fails.
    for id in ids {
        shop.send_ids(&[format!("with-{id}")]).await;
        shop.wait_for_attempts().await;
    }
    shop.database.wait_for_count(&format!("{mails} AND replay_at IS NOT NULL"), 0).await;
    worker.stop().await;
    shop.note_reasons().await;
    shop.note_charges().await;
    shop.note_values("mails-sent", "id", "provider.calls WHERE id LIKE 'mail-%'").await;
    shop.note_values("mail-reasons", "reason", &mails).await;
    for id in ids {
        shop.note(&format!("submit-{id}"), build.submit_to(&shop.database, &["mails", id]).await);
    }
}

/// The worker gets SIGTERM while a purchase waits for a locked table. Another worker then finishes what is left.
async fn shutdown(shop: &mut Shop, worker: Server, table: &str) {
    let lock = shop.lock(table).await;
    shop.send(1).await;
    shop.wait_until(&format!(
        "EXISTS (SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
                 WHERE datname = current_database() AND relation = '{table}'::regclass AND NOT granted)"
    ))
    .await;
    worker.terminate();
    worker.wait_for_problem("stopping").await;
    lock.rollback().await.expect("release the lock");
    worker.wait_for_exit().await;
    shop.note_count("calls-at-exit", "provider.calls").await;
    // Depending on the length of its lock wait, a write may be rolled back and left to the next worker.
    if table != "purchases" {
        shop.note_count("rows-at-exit", "purchases").await;
    }

    let worker = shop.worker().await;
    shop.wait_for_retries().await;
    worker.stop().await;
    shop.note_reasons().await;
    shop.note_charges().await;
}

/// A trigger attributes each change to the author of its transaction.
async fn audit_trigger(shop: &mut Shop, worker: Server) {
    shop.database.execute(include_str!("audit.sql")).await;
    shop.send(32).await;
    shop.wait_for_retries().await;
    worker.stop().await;
    shop.note_count("audited", "changes").await;
    note_charges_under_lease(shop).await;
    // Other handlers run in batches, whose size depends on timing.
    if shop.case.has_lease() {
        let wrong =
            shop.database.count("changes JOIN authors USING (transaction) WHERE author <> purchase").await;
        shop.note("wrong-authors", if wrong == 0 { "none" } else { "some" });
    }
}

/// Without a lease, a slow or failed batch may repeat its calls.
async fn note_charges_under_lease(shop: &mut Shop) {
    if shop.case.has_lease() {
        shop.note_charges().await;
    }
}
