//! A producer repeats an event that the handler has rejected, or that an operator has dropped.

use handstamp_inbox::dead_letters::{Selection, replays};

use crate::fixture::{Broker, Fixture};
use crate::handlers::{self, Consume};
use crate::script::Behaviour;

crate::own_process::tests! {
    a_copy_of_a_rejected_record_does_not_run: rejected(Fixture::kafka(), handlers::DEFAULT);
    a_copy_of_a_rejected_delivery_does_not_run: rejected(Fixture::queue(), handlers::DEFAULT);
    a_copy_of_a_rejected_call_is_not_made: rejected(Fixture::kafka(), handlers::LEASED);
    a_stored_copy_of_a_rejected_record_does_not_run: waiting_copy(handlers::STORED);
    a_batched_copy_of_a_rejected_record_does_not_run: waiting_copy(handlers::BATCHED_STORED);
    a_copy_takes_no_rejected_records_place: waiting_copy(handlers::BY_KEY);
    a_dropped_record_stays_dropped: dropped(Fixture::kafka(), handlers::ONCE);
    a_dropped_record_holds_no_key: dropped(Fixture::kafka(), handlers::ONCE_BY_KEY);
    a_dropped_delivery_stays_dropped: dropped(Fixture::queue(), handlers::ONCE);
    a_dropped_call_is_not_made: dropped(Fixture::kafka(), handlers::LEASED_ONCE);
    an_original_keeps_its_place_when_a_spare_copy_is_dropped: spare_copy();
    a_waiting_original_keeps_its_place_when_a_spare_copy_is_dropped: spare_copy_of_a_waiting_event();
    a_resent_webhook_does_not_retry_a_rejection: webhook();
}

async fn letters(fixture: &Fixture, reason: &str) -> Selection {
    let selection = Selection { reason: Some(reason.to_owned()), ..Selection::default() };
    Selection {
        letters: replays::selected(fixture.pool(), &selection).await.unwrap(),
        ..Selection::default()
    }
}

async fn rejected(fixture: impl Future<Output = Fixture>, handler: Consume) {
    let mut fixture = fixture.await;
    let worker = fixture.start(handler).await;
    let withdrawal = fixture.send_keyed(&["a"], Behaviour::Reject).await;
    fixture.until_waiting("reason = 'rejected'", 1).await;
    fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.send_as(&withdrawal, Behaviour::Succeed).await;
    let last = fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.until_applied(&last).await;
    assert_eq!((fixture.applied().await, fixture.script.calls()), (vec![1, 2], vec![0, 1, 2]));
    assert_eq!(fixture.waiting("true").await, 1);

    fixture.replay().await;
    fixture.assert_applied_once().await;
    worker.stop().await;
}

/// The copy arrives before its event is rejected, or while that holds its key.
async fn waiting_copy(handler: Consume) {
    let mut fixture = Fixture::kafka().await;
    let withdrawal = fixture.send_keyed(&["a"], Behaviour::Reject).await;
    fixture.send(&withdrawal).await;
    let worker = fixture.start(handler).await;
    fixture.until_waiting("reason = 'rejected'", 1).await;
    let calls = fixture.script.calls().len();
    fixture.send_as(&withdrawal, Behaviour::Succeed).await;
    let other = fixture.send_keyed(&["b"], Behaviour::Succeed).await;
    fixture.until_applied(&other).await;
    assert_eq!((fixture.applied().await, fixture.script.calls().len()), (vec![1], calls + 1));

    replays::drop_letters(fixture.pool(), &letters(&fixture, "rejected").await).await.unwrap();
    let last = fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.until_applied(&last).await;
    assert_eq!((fixture.applied().await, fixture.waiting("true").await), (vec![1, 2], 0));
    worker.stop().await;
}

async fn dropped(fixture: impl Future<Output = Fixture>, handler: Consume) {
    let mut fixture = fixture.await;
    let unwanted = fixture.send_keyed(&["a"], Behaviour::Fail).await;
    let second = fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.send(&unwanted).await;
    let marker = fixture.send_keyed(&["b"], Behaviour::Succeed).await;
    let worker = fixture.start(handler).await;
    fixture.until_applied(&marker).await;
    // A queue's copy shares its event's row.
    fixture.until_waiting("true", if matches!(fixture.broker, Broker::Queue(_)) { 2 } else { 3 }).await;
    worker.stop().await;
    fixture.expire_leases().await;
    replays::drop_letters(fixture.pool(), &letters(&fixture, "failed").await).await.unwrap();
    assert_eq!(fixture.waiting("true").await, 1, "the copy is closed too");

    fixture.script.set_all(Behaviour::Succeed);
    let (calls, worker) = (fixture.script.calls().len(), fixture.start(handler).await);
    fixture.until_applied(&second).await;
    fixture.send(&unwanted).await;
    fixture.send(&unwanted).await;
    let last = fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.until_applied(&last).await;
    assert_eq!(fixture.script.calls()[calls..], [1, 3]);
    assert_eq!((fixture.waiting("true").await, fixture.waiting("reason = 'resent'").await), (1, 1));

    for reason in [None, Some("resent".to_owned())] {
        let all = Selection { consumer: Some(handlers::CONSUMER.to_owned()), reason, ..Selection::default() };
        assert!(replays::request(fixture.pool(), &all).await.unwrap().letters.is_empty());
    }
    replays::request(fixture.pool(), &letters(&fixture, "resent").await).await.unwrap();
    fixture.assert_applied_once().await;
    worker.stop().await;
}

/// The operator may have meant the event, or only the copy.
async fn spare_copy() {
    let mut fixture = Fixture::kafka().await;
    let original = fixture.send_keyed(&["a"], Behaviour::Fail).await;
    fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.send(&original).await;
    let worker = fixture.start(handlers::ONCE).await;
    fixture.until_waiting("true", 3).await;
    let spare = Selection {
        letters: letters(&fixture, "blocked").await.letters[1..].to_vec(),
        ..Selection::default()
    };
    replays::drop_letters(fixture.pool(), &spare).await.unwrap();
    fixture.until_waiting("reason = 'resent'", 1).await;
    fixture.script.set_all(Behaviour::Succeed);
    fixture.replay().await;
    fixture.assert_applied_in_order().await;
    worker.stop().await;
}

async fn spare_copy_of_a_waiting_event() {
    let mut fixture = Fixture::kafka().await;
    fixture.send_keyed(&["a"], Behaviour::Fail).await;
    let deposit = fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    fixture.send(&deposit).await;
    fixture.send_keyed(&["a"], Behaviour::Succeed).await;
    let worker = fixture.start(handlers::ONCE).await;
    fixture.until_waiting("true", 4).await;
    let spare =
        Selection { letters: vec![letters(&fixture, "blocked").await.letters[1]], ..Selection::default() };
    replays::drop_letters(fixture.pool(), &spare).await.unwrap();
    fixture.script.set_all(Behaviour::Succeed);
    fixture.until_waiting("reason = 'resent' AND order_key IS NOT NULL", 1).await;
    replays::request(fixture.pool(), &letters(&fixture, "resent").await).await.unwrap();
    fixture.assert_applied_in_order().await;
    worker.stop().await;
}

async fn webhook() {
    let mut fixture = Fixture::new(Broker::None).await;
    let worker = fixture.start(handlers::DEFAULT).await;
    let event = fixture.event(None, None, None);
    for behaviour in [Behaviour::Reject, Behaviour::Succeed] {
        fixture.script.set(&event, behaviour);
        assert!(worker.post(&event).await.unwrap());
    }
    assert_eq!((fixture.script.calls(), fixture.waiting("reason = 'rejected'").await), (vec![0], 1));
    fixture.replay().await;
    fixture.assert_applied_once().await;
    worker.stop().await;
}
