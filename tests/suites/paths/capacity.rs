//! Recovery outruns arrival, and failing messages leave room for untried ones. These tests count, and time nothing.

use anyhow::ensure;
use handstamp_tests::eventually;

use crate::fixture::{Broker, Fixture, SOON};
use crate::handlers::{BATCHED_ONCE_BY_KEY, BATCHED_STORED, ONCE_BY_KEY, SEQUENCE, UNORDERED};
use crate::own_process::tests;
use crate::script::Behaviour::{self, Defer, Fail, FailSlowly, Hang, Succeed};
use crate::worker::TestWorker;

const TRANSACTIONS: &str = "SELECT count(DISTINCT transaction) FROM effects";
const BACKLOG: usize = 100;

tests! {
    blocked_events_share_transactions: batched();
    a_busy_key_unblocks_under_traffic: under_traffic();
    blocked_keys_drain_concurrently: concurrent_keys();
    early_events_share_transactions: after_a_gap();
    a_slow_stored_message_leaves_its_batch: slow_among_fast();
    rescued_messages_run_concurrently: concurrent_rescues();
    failing_jobs_leave_room_for_untried_ones: failing_tenant(Fail);
    slowly_failing_jobs_leave_room_for_untried_ones: failing_tenant(FailSlowly);
    deferred_messages_leave_room_in_the_prefetch: deferred();
}

/// Blocks a backlog behind a failure, and then ends the failure.
async fn recovering_key(fixture: &mut Fixture) -> TestWorker {
    let worker = fixture.start(BATCHED_ONCE_BY_KEY).await;
    fixture.send_keyed(&["a"], Fail).await;
    fixture.send_keyed(&["a"; BACKLOG], Succeed).await;
    fixture.until_waiting("reason = 'blocked'", BACKLOG).await;
    fixture.script.set_all(Succeed);
    fixture.make_retries_due().await;
    worker
}

/// The size of a batch depends on the machine's speed, so any sharing passes.
async fn batched() {
    let mut fixture = Fixture::kafka().await;
    let _worker = recovering_key(&mut fixture).await;
    fixture.assert_applied_in_order().await;
    let transactions = fixture.count(TRANSACTIONS).await;
    assert!(transactions < BACKLOG, "{BACKLOG} blocked events took {transactions} transactions");
}

/// An event arrives for each transaction that commits, so the backlog never shrinks unless they apply several.
async fn under_traffic() {
    let mut fixture = Fixture::kafka().await;
    let worker = recovering_key(&mut fixture).await;
    let mut sent = 0;
    eventually(SOON, async || {
        let transactions = fixture.count(TRANSACTIONS).await;
        fixture.send_keyed(&vec!["a"; transactions - sent], Succeed).await;
        sent = transactions;
        let waiting = fixture.waiting("true").await;
        ensure!(waiting == 0, "{waiting} events are blocked after {transactions} transactions");
        Ok(())
    })
    .await;
    fixture.assert_applied_in_order().await;
    worker.until_ready(true).await;
}

async fn concurrent_keys() {
    let (mut fixture, keys) = (Fixture::kafka().await, ["a", "b", "c"]);
    let _worker = fixture.start(ONCE_BY_KEY).await;
    let failed = fixture.send_keyed(&keys, Fail).await;
    let blocked = fixture.send_keyed(&keys, Hang).await;
    fixture.until_waiting("reason = 'blocked'", keys.len()).await;
    for event in &failed {
        fixture.script.set(event, Succeed);
    }
    fixture.make_retries_due().await;
    fixture.until_running(&blocked).await;
    fixture.script.set_all(Succeed);
    fixture.assert_applied_in_order().await;
}

/// With one delivery, the worker rescues every message.
async fn concurrent_rescues() {
    let mut fixture = Fixture::queue_with(|terms| terms.delivery_limit = Some(1)).await;
    let events = fixture.send_unrelated(3, Hang).await;
    let _worker = fixture.start(UNORDERED).await;
    fixture.until_waiting("reason = 'stored'", events.len()).await;
    fixture.until_running(&events).await;
    fixture.script.set_all(Succeed);
    fixture.send_unrelated(20, Succeed).await;
    fixture.assert_applied_once().await;
}

async fn failing_tenant(failure: Behaviour) {
    let mut fixture = Fixture::new(Broker::None).await;
    fixture.start(BATCHED_STORED).await.stop().await;
    fixture.send_unrelated(BACKLOG, failure).await;
    let behind = fixture.send_unrelated(1, Succeed).await;
    let _worker = fixture.start(BATCHED_STORED).await;
    fixture.until_applied(&behind).await;
    let earlier = fixture.script.calls().iter().take_while(|number| **number != behind[0].number).count();
    assert!(earlier < 2 * BACKLOG, "an untried job waited for {earlier} calls of {BACKLOG} failing ones");

    let later = fixture.send_unrelated(1, Succeed).await;
    fixture.until_applied(&later).await;
    assert_eq!(fixture.waiting("replay_at IS NOT NULL").await, BACKLOG, "the failing jobs stay scheduled");
}

async fn deferred() {
    let mut fixture = Fixture::queue_with(|terms| terms.prefetches = true).await;
    fixture.send_unrelated(40, Defer).await;
    let healthy = fixture.send_unrelated(10, Succeed).await;
    let _worker = fixture.start(UNORDERED).await;
    fixture.until_applied(&healthy).await;
    assert_eq!(fixture.applied().await.len(), healthy.len());
}

async fn after_a_gap() {
    let mut fixture = Fixture::kafka().await;
    let _worker = fixture.start(SEQUENCE).await;
    let first = fixture.event(Some("a"), Some("a"), None);
    fixture.send_keyed(&["a"; BACKLOG], Succeed).await;
    fixture.until_waiting("reason = 'early'", BACKLOG).await;
    fixture.send(&[first]).await;
    fixture.assert_applied_in_order().await;
    assert!(fixture.count(TRANSACTIONS).await < BACKLOG);
}

async fn slow_among_fast() {
    let mut fixture = Fixture::new(Broker::None).await;
    fixture.start(BATCHED_STORED).await.stop().await;
    let mut fast = fixture.send_unrelated(BACKLOG, Succeed).await;
    fixture.script.set(&fast.remove(BACKLOG / 2), Hang);
    let _worker = fixture.start(BATCHED_STORED).await;
    fixture.until_applied(&fast).await;
    assert_eq!(fixture.waiting("attempts = 0").await, 1, "the others waited for its timeout");
    fixture.script.set_all(Succeed);
    fixture.assert_applied_once().await;
}
