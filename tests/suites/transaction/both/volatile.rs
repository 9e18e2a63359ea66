//! Members that the collision check ignores, also beside keys and workers from before the option.

use handstamp::Disposition::{Applied, Duplicate, Parked, Skipped};
use handstamp::{BoxError, Inbox, Message, Position, apply, idempotent, stored_result};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::dead_letters;

use super::{Store, execute, new_database};
use crate::messages::{Assigned, TOPIC};

/// Declares one version of a consumer's handler.
macro_rules! deployment {
    ($name:ident $(, $($options:tt)*)?) => {
        #[idempotent(consumer = "payments", key = json("/id") $(, $($options)*)?)]
        async fn $name(inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
            Ok(inbox.store_result(&"paid").await?)
        }
    };
}

deployment!(plain);
deployment!(ignoring, volatile = ["/sent_at"]);

#[idempotent(consumer = "changes", key = debezium)]
async fn changes(inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    Ok(inbox.store_result(&"applied").await?)
}

const FIRST: &str = r#"{"id": "a", "cents": 5, "sent_at": 1}"#;
const REENCODED: &str = r#"{"sent_at": 1, "cents": 5.0, "id": "a"}"#;
const RESENT: &str = r#"{"id": "a", "cents": 5, "sent_at": 2}"#;
const OTHER: &str = r#"{"id": "a", "cents": 6, "sent_at": 1}"#;

fn event(payload: &str) -> Message {
    Message::builder().payload(payload).build()
}

fn event_at(payload: &str, offset: i64) -> Message {
    Message::builder().payload(payload).position(Position::new(TOPIC, 0, offset)).build()
}

#[tokio::test]
async fn a_resend_that_differs_in_a_volatile_member_is_a_duplicate() {
    let database = new_database().await;
    for (payload, outcome, result) in
        [(FIRST, Applied, Some("paid")), (RESENT, Duplicate, Some("paid")), (OTHER, Parked, None)]
    {
        assert_eq!(apply::<ignoring>(&database.pool, &event(payload)).await.unwrap(), outcome, "{payload}");
        let stored = stored_result::<ignoring, String>(&database.pool, &event(payload)).await.unwrap();
        assert_eq!(stored.as_deref(), result, "{payload}");
    }
}

#[tokio::test]
async fn volatile_members_are_ignored_within_and_between_batches() {
    let (database, consumer) = (new_database().await, Consumer::of::<ignoring>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let b = |payload: &str| payload.replace(r#""a""#, r#""b""#);
    assert_eq!(assigned.run(&consumer, &event_at(&b(FIRST), 0)).await.unwrap(), Applied);
    let first = [event_at(FIRST, 1), event_at(RESENT, 2), event_at(OTHER, 3)];
    assert_eq!(assigned.run_batch(&consumer, first, 4).await.unwrap(), [Applied, Duplicate, Parked]);
    let second = [event_at(RESENT, 4), event_at(&b(RESENT), 5), event_at(&b(OTHER), 6)];
    assert_eq!(assigned.run_batch(&consumer, second, 7).await.unwrap(), [Duplicate, Duplicate, Parked]);
}

#[tokio::test]
async fn keys_from_before_volatile_are_compared_whole() {
    let database = new_database().await;
    let deliver = async |payload| apply::<ignoring>(&database.pool, &event(payload)).await.unwrap();
    apply::<plain>(&database.pool, &event(FIRST)).await.unwrap();
    for (payload, outcome) in [(FIRST, Duplicate), (REENCODED, Duplicate), (RESENT, Parked), (OTHER, Parked)]
    {
        assert_eq!(deliver(payload).await, outcome, "{payload}");
    }
    execute(&database, "UPDATE {inbox} SET canonical = NULL").await;
    assert_eq!(deliver(FIRST).await, Duplicate, "a key from before canonical hashes");
    assert!(stored_result::<ignoring, String>(&database.pool, &event(FIRST)).await.unwrap().is_some());
}

#[tokio::test]
async fn a_worker_without_volatile_recognizes_keys_stored_with_it() {
    // A payload that is in canonical form needs no second hash without the option, but does with it.
    for first in [FIRST, r#"{"cents":5,"id":"a","sent_at":1}"#] {
        let database = new_database().await;
        apply::<ignoring>(&database.pool, &event(first)).await.unwrap();
        for (payload, outcome) in [(first, Duplicate), (REENCODED, Duplicate), (OTHER, Parked)] {
            assert_eq!(apply::<plain>(&database.pool, &event(payload)).await.unwrap(), outcome, "{payload}");
        }
    }
}

#[tokio::test]
async fn a_changed_primary_key_applies_once_when_debezium_resends_it() {
    let database = new_database().await;
    for (sent_at, outcome) in [(1, Applied), (2, Duplicate)] {
        let source = r#"{"connector": "postgresql", "name": "bank", "table": "payments", "lsn": 900}"#;
        let row = |id: i32| Message::builder().key(format!(r#"{{"id": {id}}}"#));
        let change = |op: &str| format!(r#"{{"op": "{op}", "source": {source}, "ts_ms": {sent_at}}}"#);
        for (message, outcome) in [
            (row(1).payload(change("d")), outcome),
            (row(1), Skipped),
            (row(2).payload(change("c")), outcome),
        ] {
            assert_eq!(apply::<changes>(&database.pool, &message.build()).await.unwrap(), outcome);
        }
    }
}

#[tokio::test]
async fn copied_rows_that_share_a_message_key_are_parked() {
    let database = new_database().await;
    for (id, outcome) in [(1, Applied), (2, Parked)] {
        let source = r#"{"connector": "postgresql", "name": "bank", "table": "payments", "lsn": 900}"#;
        let change = format!(r#"{{"op": "c", "source": {source}, "after": {{"id": {id}}}}}"#);
        let message = Message::builder().key(r#"{"account": 7}"#).payload(change).build();
        assert_eq!(apply::<changes>(&database.pool, &message).await.unwrap(), outcome);
    }
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    assert!(letters[0].error.contains("they share a message key"), "{letters:?}");
}
