//! Recovery keeps a message key's order, and every wait for it ends.

use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::eventually;
use tokio::time::sleep;

use crate::fixture::{Fixture, SOON, WATCH};
use crate::handlers::{BY_KEY, Consume, LEASED_ONCE, ONCE, ONCE_BY_KEY, STORED};
use crate::own_process::tests;
use crate::recorder::Metrics;
use crate::script::Behaviour::{Fail, FailSlowly, Reject, Succeed};

const ACCOUNTS: [&str; 3] = ["a", "b", "c"];

tests! {
    a_consumer_that_only_parks_is_not_ready: only_parks();
    retries_keep_their_order_whichever_is_due_first: without_a_further_event();
    retries_precede_their_keys_next_event: with_a_further_event();
    retries_keep_their_place_after_a_switch_to_order_key: switch_to_order_key();
    a_message_that_keeps_failing_is_overtaken_and_counted: overtaken(ONCE);
    a_leased_retry_precedes_the_live_event_that_overtakes_another: overtaken(LEASED_ONCE);
    a_retry_passes_one_that_fails_slowly: behind_a_slow_failure();
    dropping_a_dead_letter_unblocks_its_key: drop_first(BY_KEY);
    dropping_a_stored_dead_letter_unblocks_its_key: drop_first(STORED);
}

async fn only_parks() {
    let mut fixture = Fixture::kafka().await;
    let worker = fixture.start(ONCE).await;
    worker.until_ready(true).await;
    fixture.break_schema().await;
    eventually(SOON, async || {
        fixture.send_keyed(&ACCOUNTS, Succeed).await;
        fixture.until_waiting("reason = 'failed'", fixture.events.len()).await;
        worker.check_ready(false)
    })
    .await;
    fixture.repair_schema().await;
    fixture.assert_applied_in_order().await;
    worker.until_ready(true).await;
}

/// Leaves four retries for each account, none of them due.
async fn after_a_bad_migration() -> Fixture {
    let mut fixture = Fixture::kafka().await;
    fixture.break_schema().await;
    let events = fixture.send_keyed(&ACCOUNTS.repeat(4), Succeed).await;
    let worker = fixture.start(ONCE).await;
    fixture.until_waiting("reason = 'failed'", events.len()).await;
    worker.stop().await;
    fixture.repair_schema().await;
    fixture.postpone_retries().await;
    fixture
}

async fn without_a_further_event() {
    let fixture = after_a_bad_migration().await;
    fixture.execute(r#"UPDATE handstamp.dead_letters SET replay_at = now() WHERE "offset" >= 6"#).await;
    let worker = fixture.start(ONCE).await;
    sleep(WATCH).await;
    fixture.make_retries_due().await;
    fixture.assert_applied_in_order().await;
    worker.stop().await;
    assert_eq!(Metrics::now().sum("handstamp_overtaken_total"), 0);
}

async fn with_a_further_event() {
    let mut fixture = after_a_bad_migration().await;
    let worker = fixture.start(ONCE).await;
    let live = fixture.send_keyed(&ACCOUNTS, Succeed).await;
    fixture.until_applied(&live).await;
    assert_eq!(fixture.waiting("true").await, 0, "retries were overtaken");
    fixture.assert_applied_in_order().await;
    worker.stop().await;
    assert_eq!(Metrics::now().sum("handstamp_overtaken_total"), 0);
}

/// The live events may run the retries or be blocked behind them, but must not pass them.
async fn switch_to_order_key() {
    let mut fixture = after_a_bad_migration().await;
    let _worker = fixture.start(ONCE_BY_KEY).await;
    fixture.send_keyed(&ACCOUNTS, Succeed).await;
    let unrelated = fixture.send_unrelated(1, Succeed).await;
    fixture.until_applied(&unrelated).await;
    sleep(WATCH).await;
    fixture.make_retries_due().await;
    fixture.assert_applied_in_order().await;
}

/// Of two retries, only the one that still fails is overtaken.
async fn overtaken(handler: Consume) {
    let mut fixture = Fixture::kafka().await;
    let worker = fixture.start(handler).await;
    let failed = fixture.send_keyed(&["a", "a"], Fail).await;
    fixture.until_waiting("reason = 'failed'", 2).await;
    fixture.script.set(&failed[1], Succeed);
    let live = fixture.send_keyed(&["a", "a"], Succeed).await;
    fixture.until_applied(&live).await;
    assert_eq!(fixture.applied().await, [1, 2, 3]);
    assert_eq!(Metrics::now().sum("handstamp_overtaken_total"), 0);

    fixture.script.set_all(Succeed);
    fixture.make_retries_due().await;
    fixture.assert_applied_once().await;
    worker.stop().await;
    assert_eq!(Metrics::now().sum(r#"handstamp_overtaken_total{consumer="accounts"}"#), 1);
}

async fn drop_first(handler: Consume) {
    let mut fixture = Fixture::kafka().await;
    let worker = fixture.start(handler).await;
    fixture.send_keyed(&["a"], Reject).await;
    fixture.until_waiting("reason = 'rejected'", 1).await;
    let corrected = fixture.send_keyed(&["a"], Succeed).await;
    fixture.until_waiting("true", 2).await;

    let rejected = Selection { reason: Some("rejected".into()), ..Selection::default() };
    replays::drop_letters(fixture.pool(), &rejected).await.expect("a drop");
    fixture.events.remove(0);
    fixture.until_applied(&corrected).await;
    fixture.send_keyed(&["a"; 5], Succeed).await;
    fixture.assert_applied_in_order().await;
    worker.until_ready(true).await;
}

/// No live event arrives, and each failure postpones the partition's other retries.
async fn behind_a_slow_failure() {
    let mut fixture = Fixture::kafka().await;
    let _worker = fixture.start(ONCE).await;
    let failed = fixture.send_keyed(&["a", "a"], FailSlowly).await;
    fixture.until_waiting("reason = 'failed'", 2).await;
    fixture.script.set(&failed[1], Succeed);
    fixture.until_applied(&failed[1..]).await;
}
