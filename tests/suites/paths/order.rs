//! Recovery keeps a message key's order, and every wait for it ends.

use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::eventually;
use tokio::time::sleep;

use crate::fixture::{Fixture, SOON, WATCH};
use crate::handlers::{BY_KEY, Consume, LEASED_ONCE, ONCE, ONCE_BY_KEY, STORED};
use crate::own_process::tests;
use crate::script::Behaviour::{self, Fail, FailSlowly, Succeed};

const ACCOUNTS: [&str; 3] = ["a", "b", "c"];

tests! {
    a_consumer_that_only_parks_is_not_ready: only_parks();
    retries_keep_their_order_whichever_is_due_first: without_a_further_event();
    retries_precede_their_keys_next_event: with_a_further_event(ONCE);
    retries_keep_their_place_after_a_switch_to_order_key: with_a_further_event(ONCE_BY_KEY);
    a_message_that_keeps_failing_holds_its_key: keeps_failing(ONCE, Fail);
    a_leased_message_that_keeps_failing_holds_its_key: keeps_failing(LEASED_ONCE, Fail);
    a_message_that_fails_slowly_holds_its_key: keeps_failing(ONCE, FailSlowly);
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
        fixture.until_waiting("true", fixture.events.len()).await;
        worker.check_ready(false)
    })
    .await;
    fixture.repair_schema().await;
    fixture.assert_applied_in_order().await;
    worker.until_ready(true).await;
}

/// Leaves a retry that is not due for each account, and three messages behind it.
async fn after_a_bad_migration() -> Fixture {
    let mut fixture = Fixture::kafka().await;
    fixture.break_schema().await;
    let events = fixture.send_keyed(&ACCOUNTS.repeat(4), Succeed).await;
    let worker = fixture.start(ONCE).await;
    fixture.until_waiting("true", events.len()).await;
    worker.stop().await;
    fixture.repair_schema().await;
    fixture.postpone_retries().await;
    fixture
}

async fn without_a_further_event() {
    let fixture = after_a_bad_migration().await;
    fixture.execute(r#"UPDATE handstamp.dead_letters SET replay_at = now() WHERE "offset" >= 6"#).await;
    let _worker = fixture.start(ONCE).await;
    sleep(WATCH).await;
    fixture.make_retries_due().await;
    fixture.assert_applied_in_order().await;
}

async fn with_a_further_event(handler: Consume) {
    let mut fixture = after_a_bad_migration().await;
    let _worker = fixture.start(handler).await;
    fixture.send_keyed(&ACCOUNTS, Succeed).await;
    let unrelated = fixture.send_unrelated(1, Succeed).await;
    fixture.until_applied(&unrelated).await;
    sleep(WATCH).await;
    fixture.make_retries_due().await;
    fixture.assert_applied_in_order().await;
}

async fn keeps_failing(handler: Consume, fault: Behaviour) {
    let mut fixture = Fixture::kafka().await;
    let _worker = fixture.start(handler).await;
    fixture.send_keyed(&["a"], fault).await;
    fixture.send_keyed(&["a", "a"], Succeed).await;
    let unrelated = fixture.send_keyed(&["b"], Succeed).await;
    fixture.until_applied(&unrelated).await;
    fixture.make_retries_due().await;
    fixture.until_waiting("replays > 0", 1).await;
    assert_eq!(fixture.applied().await, [3]);

    fixture.script.set_all(Succeed);
    eventually(SOON, async || {
        fixture.make_retries_due().await;
        handstamp_tests::reached(fixture.applied().await.len(), 4)
    })
    .await;
    fixture.assert_applied_in_order().await;
}

async fn drop_first(handler: Consume) {
    let mut fixture = Fixture::kafka().await;
    let worker = fixture.start(handler).await;
    fixture.send_keyed(&["a"], Fail).await;
    fixture.until_waiting("reason = 'failed'", 1).await;
    let corrected = fixture.send_keyed(&["a"], Succeed).await;
    fixture.until_waiting("true", 2).await;

    let failed = Selection { reason: Some("failed".into()), ..Selection::default() };
    replays::drop_letters(fixture.pool(), &failed).await.expect("a drop");
    fixture.events.remove(0);
    fixture.until_applied(&corrected).await;
    fixture.send_keyed(&["a"; 5], Succeed).await;
    fixture.assert_applied_in_order().await;
    worker.until_ready(true).await;
}
