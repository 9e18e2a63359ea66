//! Messages ordered behind a parked one, and consumers that never park.

use handstamp::Disposition::{AlreadyParked, Applied, Duplicate, Parked};
use handstamp::{FailureKind, Message, Position, apply};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::WaitingRow;

use super::handlers::{Blocks, ByKey};
use super::{Store, effects, execute, keys, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, kind, message_at};

/// An event of an entity.
fn event(event: &str, entity: &str, offset: i64) -> Message {
    let message = Message::builder().header("event_id", event).key(entity).payload("{}");
    message.position(Position::new(TOPIC, 0, offset)).build()
}

async fn letters(database: &Database<Store>) -> Vec<WaitingRow> {
    let mut letters = dead_letters::list(&database.pool, None, false, 100).await.unwrap();
    letters.reverse();
    letters
}

fn reasons(letters: &[WaitingRow]) -> Vec<(i64, &str)> {
    letters.iter().map(|letter| (letter.offset.unwrap(), letter.reason.as_str())).collect()
}

fn failed() -> Task {
    Task::Park { reason: Reason::Failed, error: "there is no account".into(), attempts: 5 }
}

fn only(id: i64) -> Selection {
    Selection { letters: vec![id], ..Selection::default() }
}

#[tokio::test]
async fn a_parked_message_blocks_only_its_kafka_key() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    let first = assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await;
    assert_eq!(first.unwrap(), Parked);
    execute(&database, "INSERT INTO effect (event) VALUES ('account')").await;
    let without_key = message_at("c1", 3);
    let batch = [event("a2", "a", 1), event("b1", "b", 2), without_key, event("a3", "a", 4)];
    let dispositions = assigned.run_batch(&by_key, batch, 5).await.unwrap();
    assert_eq!(dispositions, [Parked, Applied, Applied, Parked]);
    assert_eq!(effects(&database).await, ["account", "b1", "c1"]);
    assert_eq!(keys(&database).await, 2, "what waits has no key in the inbox");
    let letters = letters(&database).await;
    assert_eq!(reasons(&letters), [(0, "failed"), (1, "blocked"), (4, "blocked")]);
    assert!(letters[1].error.contains("blocked by an earlier dead letter"), "{}", letters[1].error);
    assert_eq!(assigned.progress().await.next, 5);
    // Once more, as after a crash.
    assert_eq!(assigned.run(&by_key, &event("a2", "a", 1)).await.unwrap(), AlreadyParked);
    assert_eq!(assigned.run(&by_key, &event("b1", "b", 2)).await.unwrap(), Duplicate);
}

#[tokio::test]
async fn parking_a_message_that_is_stored_without_an_order_key_blocks_nothing() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await.unwrap();
    // The row as a deploy with `mode = stored` and `order = none` leaves it.
    execute(&database, "DELETE FROM {blocked}").await;
    execute(&database, "UPDATE {dead_letters} SET reason = 'stored', order_key = NULL").await;
    execute(&database, "UPDATE {progress} SET next = 0, passed = 0").await;

    assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await.unwrap();
    execute(&database, "INSERT INTO effect (event) VALUES ('account')").await;
    assert_eq!(assigned.run(&by_key, &event("a2", "a", 1)).await.unwrap(), Applied);
}

/// One message of a key with much traffic would stop the worker, and all other keys with it.
#[tokio::test]
async fn blocked_messages_do_not_count_as_handler_failures() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await.unwrap();
    let done = assigned.run_whole(&by_key, [event("a2", "a", 1), event("a3", "a", 2)], 3).await.unwrap();
    assert_eq!((done.parked.len(), done.given_up, done.blocked), (2, 0, 2));
}

#[tokio::test]
async fn a_message_without_an_event_key_blocks_nothing_within_a_batch() {
    let database = new_database().await;
    execute(&database, "INSERT INTO effect (event) VALUES ('account')").await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    let keyless = Message::builder().key("a").payload("{}").position(Position::new(TOPIC, 0, 0)).build();
    let batch = [keyless, event("b1", "b", 1), event("a1", "a", 2)];
    assert_eq!(assigned.run_batch(&by_key, batch, 3).await.unwrap(), [Parked, Applied, Applied]);
    assert_eq!(reasons(&letters(&database).await), [(0, "key")]);
    assert_eq!(assigned.run(&by_key, &event("a2", "a", 3)).await.unwrap(), Applied);
}

#[tokio::test]
async fn a_key_resumes_when_its_last_dead_letter_closes() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await.unwrap();
    execute(&database, "INSERT INTO effect (event) VALUES ('account')").await;
    assigned.run(&by_key, &event("a2", "a", 1)).await.unwrap();
    let letters = letters(&database).await;
    assert_eq!(
        replays::drop_letters(&database.pool, &only(letters[0].id)).await.unwrap().ids,
        [letters[0].id]
    );
    assert_eq!(
        assigned.run(&by_key, &event("a3", "a", 2)).await.unwrap(),
        Parked,
        "the second is still open"
    );
    let rest = Selection { consumer: Some("ByKey".into()), ..Selection::default() };
    assert!(replays::drop_letters(&database.pool, &rest).await.unwrap().ids.is_empty(), "they only wait");
    let rest = Selection { reason: Some("blocked".into()), ..rest };
    assert_eq!(replays::drop_letters(&database.pool, &rest).await.unwrap().ids.len(), 2);
    assert_eq!(assigned.run(&by_key, &event("a4", "a", 3)).await.unwrap(), Applied);
    assert_eq!(assigned.run(&by_key, &event("a1", "a", 0)).await.unwrap(), AlreadyParked, "dropped for good");
    assert_eq!(effects(&database).await, ["account", "a4"]);
}

/// Its handler ended its transaction first, and the worker stopped; after the next deploy it fails as others do.
#[tokio::test]
async fn an_in_doubt_message_blocks_its_key() {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await.unwrap();
    execute(&database, "UPDATE {dead_letters} SET reason = 'transaction_ended_by_handler', order_key = NULL")
        .await;
    execute(&database, "DELETE FROM {blocked}").await;
    execute(&database, "UPDATE {progress} SET next = 0, passed = 0").await;
    assert_eq!(assigned.run_task(&by_key, &event("a1", "a", 0), failed()).await.unwrap(), Parked);
    execute(&database, "INSERT INTO effect (event) VALUES ('account')").await;
    assert_eq!(assigned.run(&by_key, &event("a2", "a", 1)).await.unwrap(), Parked);
    let all = Selection { consumer: Some("ByKey".into()), ..Selection::default() };
    let letters = letters(&database).await;
    let plan = replays::request(&database.pool, &all).await.unwrap();
    assert_eq!((plan.letters, plan.waiting), (vec![], vec![(letters[1].id, letters[0].id)]));
}

#[tokio::test]
async fn on_failure_block_neither_parks_nor_advances() {
    let database = new_database().await;
    let blocks = Consumer::of::<Blocks>(&());
    let assigned = Assigned::new(&database.pool, &blocks).await;
    let at = |offset| Position::new(TOPIC, 0, offset);
    let keyless = Message::builder().payload(r#"{"amount": 5}"#).position(at(0)).build();
    let garbled = Message::builder().header("event_id", "a").payload("no json").position(at(0)).build();
    assert_eq!(kind(assigned.run(&blocks, &keyless).await), FailureKind::Key);
    assert_eq!(kind(assigned.run(&blocks, &garbled).await), FailureKind::Decode);
    assert_eq!(kind(assigned.run(&blocks, &message_at("reject-1", 0)).await), FailureKind::Rejected);
    let batch = [message_at("good", 0), garbled];
    assert_eq!(assigned.run_batch(&blocks, batch, 2).await.unwrap_err().at, 1, "the one at fault is named");
    assert!(letters(&database).await.is_empty() && effects(&database).await.is_empty());
    assert_eq!((keys(&database).await, assigned.progress().await.next), (0, 0));
    assert_eq!(assigned.run(&blocks, &message_at("good", 0)).await.unwrap(), Applied);
    // Another event under its key.
    let other =
        Message::builder().header("event_id", "good").payload(r#"{"amount": 6}"#).position(at(1)).build();
    assert_eq!(kind(assigned.run(&blocks, &other).await), FailureKind::Rejected);
    let direct = Message::builder().payload("{}").build();
    assert_eq!(kind(apply::<Blocks>(&database.pool, &direct).await), FailureKind::Key);
    assert!(letters(&database).await.is_empty());
}
