//! An operator stops and corrects a dead letter while its retry is running.

use handstamp_inbox::dead_letters::{Selection, corrections, replays};

use crate::fixture::{Fixture, payload};
use crate::handlers;
use crate::script::{Behaviour, CORRECT, Event};

crate::own_process::tests! {
    the_old_payload_does_not_apply: corrected_while_running(Behaviour::Succeed);
    the_old_payloads_rejection_does_not_end_the_correction: corrected_while_running(Behaviour::Reject);
}

async fn corrected_while_running(ending: Behaviour) {
    let mut fixture = Fixture::kafka().await;
    let events = fixture.send_keyed(&["wrong"], Behaviour::Fail).await;
    let worker = fixture.start(handlers::ONCE).await;
    fixture.until_waiting("reason = 'failed'", 1).await;
    fixture.script.set(&events[0], Behaviour::Hang);
    fixture.until_running(&events).await;

    replays::cancel(fixture.pool(), &Selection { letters: vec![1], ..Selection::default() }).await.unwrap();
    let corrected = Event { account: CORRECT.into(), ..events[0].clone() };
    corrections::correct(fixture.pool(), 1, payload(&corrected).as_bytes(), true).await.unwrap();
    fixture.script.set(&events[0], ending);
    fixture.until_applied(&events).await;
    worker.stop().await;
    let accounts =
        sqlx::query_scalar::<_, String>("SELECT account FROM accounts").fetch_all(fixture.pool()).await;
    assert_eq!(accounts.unwrap(), [CORRECT]);
}
