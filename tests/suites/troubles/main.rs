//! Runs each kind of payment handler through ordinary troubles, from jobs and from Kafka, on PostgreSQL.
//!
//! No assertion may depend on the machine's speed.

mod handlers;
mod shop;

use handstamp::{Problem, ResubmissionRefused};
use tokio::process::Command;

use shop::{Kind, Shop, Source, unfinished};

const BREAK_WRITES: &str = "ALTER TABLE purchases ADD CONSTRAINT broken CHECK (false)";

/// The default park limit, plus a margin for the calls that start before a pause takes effect.
const CHARGE_BOUND: i64 = 150;

/// Runs a trouble with each leased handler on every source, and with the listed handlers on jobs and Kafka.
macro_rules! troubles {
    ($($trouble:ident: [$($name:ident = $kind:ident),*];)*) => {$(
        mod $trouble {
            troubles!($trouble, job = Job: $($name = $kind),*);
            troubles!($trouble, kafka = Kafka: $($name = $kind),*);
            troubles!($trouble, stored = Stored:);
        }
    )*};
    ($trouble:ident, $module:ident = $source:ident: $($name:ident = $kind:ident),*) => {
        mod $module {
            troubles!(@tests $trouble, $source: retry = Retry, park = Park, check = Check $(, $name = $kind)*);
        }
    };
    (@tests $trouble:ident, $source:ident: $($name:ident = $kind:ident),*) => {$(
        #[tokio::test]
        async fn $name() {
            Box::pin(crate::$trouble(crate::Source::$source, crate::Kind::$kind)).await;
        }
    )*};
}

// Without a lease, a handler with `Effects` cannot call the provider.
troubles! {
    a_failing_write_is_retried_unless_that_could_repeat_a_call: [connection = Connection, effects = Effects];
    a_bad_deploy_pauses_before_it_has_charged_the_backlog: [];
    an_outage_ends_without_an_operator: [connection = Connection];
    a_lost_answer_follows_on_unknown: [connection = Connection];
    a_later_failure_does_not_hide_a_lost_answer: [connection = Connection];
    an_ended_job_is_refused_and_its_submitter_can_commit: [connection = Connection, effects = Effects];
    a_shutdown_finishes_running_work: [connection = Connection, effects = Effects];
    a_shutdown_starts_no_call: [];
    a_trigger_sees_each_call_in_its_own_transaction: [connection = Connection, effects = Effects];
}

/// The charges of a purchase whose handler ran once.
fn single_charge(kind: Kind) -> &'static str {
    if kind == Kind::Effects { "" } else { "once" }
}

/// One purchase violates a constraint, which is dropped once the purchase is parked.
async fn a_failing_write_is_retried_unless_that_could_repeat_a_call(source: Source, kind: Kind) {
    let (reason, charges, rows) = match kind {
        Kind::Connection => ("failed and retrying", "repeatedly", 1),
        Kind::Effects | Kind::Check => ("failed and retrying", single_charge(kind), 1),
        Kind::Retry | Kind::Park => ("unknown", "once", 0),
    };
    let mut shop = Shop::new(source, kind).await;
    let worker = shop.worker().await;
    shop.execute(BREAK_WRITES).await;
    shop.send(1).await;
    shop.wait_for_attempts().await;
    assert_eq!(shop.reasons().await, reason);
    shop.execute("ALTER TABLE purchases DROP CONSTRAINT broken").await;
    shop.wait_for_retries().await;
    worker.stop().await;
    assert_eq!(shop.charges().await, charges);
    shop.assert_written(rows).await;
}

/// Every call of a backlog succeeds, and its write then fails.
async fn a_bad_deploy_pauses_before_it_has_charged_the_backlog(source: Source, kind: Kind) {
    let is_paused = "EXISTS (SELECT FROM handstamp.consumers WHERE paused IS NOT NULL)";
    let charged = "(SELECT DISTINCT id FROM provider.charges) AS charged";
    let mut shop = Shop::for_backlog(source, kind).await;
    let worker = shop.worker().await;
    shop.execute(BREAK_WRITES).await;
    shop.send(200).await;
    // In steps, so that a slow machine does not time out.
    for count in [CHARGE_BOUND / 3, CHARGE_BOUND * 2 / 3, CHARGE_BOUND] {
        shop.wait_until(&format!("{is_paused} OR (SELECT count(*) FROM {charged}) > {count}")).await;
    }
    assert_eq!(shop.paused().await, "purchases");
    worker.wait_for_problem(|problem| matches!(problem, Problem::Paused { .. })).await;
    worker.stop().await;
    let charged = shop.count(charged).await;
    assert!(charged <= CHARGE_BOUND, "{charged} purchases were charged");
    assert_eq!(shop.count("purchases").await, 0);
}

/// The provider is unavailable until the worker reports an open circuit breaker.
async fn an_outage_ends_without_an_operator(source: Source, kind: Kind) {
    let mut shop = Shop::for_backlog(source, kind).await;
    let worker = shop.worker().await;
    shop.script("%", "unavailable").await;
    shop.send(8).await;
    worker.wait_for_problem(|problem| matches!(problem, Problem::CircuitOpen { .. })).await;
    shop.execute("DELETE FROM provider.scripts").await;
    shop.wait_for_retries().await;
    worker.stop().await;
    assert_eq!(shop.reasons().await, "");
    // Without a lease, a slow or failed batch may repeat its calls.
    if kind.has_lease() {
        assert_eq!(shop.charges().await, "once");
    }
    shop.assert_written(8).await;
}

/// The provider acts on a call, but its answer is lost.
async fn a_lost_answer_follows_on_unknown(source: Source, kind: Kind) {
    let (calls, reason, rows) = match kind {
        Kind::Check => (1, "", 1),
        Kind::Park => (1, "unknown", 0),
        _ => (2, "", 1),
    };
    let mut shop = Shop::new(source, kind).await;
    let worker = shop.worker().await;
    shop.script("%", "lost,done").await;
    shop.send(1).await;
    shop.wait_for_retries().await;
    worker.stop().await;
    assert_eq!((shop.count("provider.calls").await, &*shop.reasons().await), (calls, reason));
    shop.assert_written(rows).await;
}

/// After a lost answer, the provider is unavailable for the remaining attempts.
async fn a_later_failure_does_not_hide_a_lost_answer(source: Source, kind: Kind) {
    let expected = match kind {
        Kind::Check | Kind::Park => (1, "unknown"),
        Kind::Retry => (3, "unknown"),
        _ => (3, "failed"),
    };
    let mut shop = Shop::new(source, kind).await;
    let worker = shop.worker_with(handlers::with_three_attempts).await;
    shop.script("%", "lost,unavailable").await;
    shop.send(1).await;
    shop.wait_for_retries().await;
    worker.stop().await;
    assert_eq!((shop.count("provider.calls").await, &*shop.reasons().await), expected);
    shop.assert_written(0).await;
}

/// Handlers, and then the application, submit three mails again: one in doubt, one rejected and one stopped.
async fn an_ended_job_is_refused_and_its_submitter_can_commit(source: Source, kind: Kind) {
    let (mut shop, mails) = (Shop::new(source, kind).await, unfinished("mails"));
    let worker = shop.worker().await;
    let ids = ["mail-unknown", "mail-rejected", "mail-stopped"];
    for (id, answer) in ids.into_iter().zip(["lost", "declined", "unavailable"]) {
        shop.script(id, answer).await;
    }
    shop.submit("mails", &ids).await.expect("submit the mails");
    shop.wait_until(&format!("(SELECT count(*) FROM {mails} AND reason <> 'stored') = 3")).await;
    // A running retry would race with the operator.
    worker.stop().await;
    let mut cli = Command::new(handstamp_tests::binary("handstamp"));
    let cancel = cli.args(["dlq", "cancel", "mails", "--database", &shop.database.url()]).output().await;
    assert!(cancel.as_ref().is_ok_and(|output| output.status.success()), "{cancel:?}");
    shop.execute("DELETE FROM provider.scripts; DELETE FROM provider.calls").await;

    let worker = shop.worker().await;
    // One at a time, so that no purchase shares a batch with one that fails.
    for id in ids {
        shop.send_ids(&[format!("with-{id}")]).await;
        shop.wait_for_attempts().await;
    }
    shop.wait_until(&format!("NOT EXISTS (SELECT FROM {mails} AND replay_at IS NOT NULL)")).await;
    worker.stop().await;
    assert_eq!([shop.reasons().await, shop.charges().await], ["", single_charge(kind)]);
    assert_eq!(shop.count("provider.calls WHERE id LIKE 'mail-%'").await, 0);
    let collisions = if kind == Kind::Connection { 0 } else { 3 };
    assert_eq!(shop.count(&format!("{mails} AND reason = 'collision'")).await, collisions);
    assert_eq!(
        shop.values("reason", &format!("{mails} AND reason <> 'collision'")).await,
        "failed, rejected, unknown"
    );
    for id in ids {
        let error = shop.submit("mails", &[id]).await.expect_err(id);
        assert!(ResubmissionRefused::of(&error).is_some(), "{id}: {error}");
    }
    shop.assert_written(3).await;
}

async fn a_shutdown_finishes_running_work(source: Source, kind: Kind) {
    let mut shop = Shop::new(source, kind).await;
    if kind == Kind::Effects {
        // Depending on the length of its lock wait, the write may be rolled back and left to the next worker.
        stop_during_lock_wait(&mut shop, "purchases").await;
        assert_eq!(shop.count("provider.calls").await, 0);
    } else {
        stop_during_lock_wait(&mut shop, "provider.calls").await;
        assert_eq!([shop.count("provider.calls").await, shop.count("purchases").await], [1, 1]);
    }
    assert_next_worker_finishes(&shop, kind).await;
}

/// The end of the grace period could interrupt that call.
async fn a_shutdown_starts_no_call(source: Source, kind: Kind) {
    let mut shop = Shop::new(source, kind).await;
    stop_during_lock_wait(&mut shop, "handstamp.leases").await;
    assert_eq!([shop.count("provider.calls").await, shop.count("purchases").await], [0, 0]);
    assert_next_worker_finishes(&shop, kind).await;
}

/// Stops a worker while a purchase waits for a locked table.
async fn stop_during_lock_wait(shop: &mut Shop, table: &str) {
    let mut worker = shop.worker().await;
    let lock = shop.lock(table).await;
    shop.send(1).await;
    shop.wait_until(&format!(
        "EXISTS (SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
                 WHERE datname = current_database() AND relation = '{table}'::regclass AND NOT granted)"
    ))
    .await;
    worker.running.ask_to_stop();
    worker.wait_for_problem(|problem| matches!(problem, Problem::Stopping { .. })).await;
    lock.rollback().await.expect("release the lock");
    worker.stop().await;
}

async fn assert_next_worker_finishes(shop: &Shop, kind: Kind) {
    let worker = shop.worker().await;
    shop.wait_for_retries().await;
    worker.stop().await;
    assert_eq!([shop.reasons().await, shop.charges().await], ["", single_charge(kind)]);
    shop.assert_written(1).await;
}

/// A trigger attributes each change to the author of its transaction.
async fn a_trigger_sees_each_call_in_its_own_transaction(source: Source, kind: Kind) {
    let mut shop = Shop::for_backlog(source, kind).await;
    let worker = shop.worker().await;
    shop.execute(include_str!("audit.sql")).await;
    shop.send(32).await;
    shop.wait_for_retries().await;
    worker.stop().await;
    assert_eq!(shop.count("changes").await, 32);
    // Other handlers run in batches, whose size depends on timing.
    if kind.has_lease() {
        assert_eq!(shop.charges().await, "once");
        assert_eq!(shop.count("changes JOIN authors USING (transaction) WHERE author <> purchase").await, 0);
    }
    shop.assert_written(32).await;
}
