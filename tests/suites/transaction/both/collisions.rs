//! Keys that arrive with another payload, and messages that the handler filters out.

use handstamp::__private::Filter;
use handstamp::Disposition::{AlreadyParked, Applied, Collision, Duplicate, Filtered, Parked};
use handstamp::{Handler, Message, Position, apply};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::dead_letters;
use handstamp_inbox::failure::Reason;

use super::handlers::{Decodes, ForDeposits, IgnoresCollisions, Obeys, SkipsCollisions, TakesMany};
use super::{effects, execute, keys, new_database, payloads};
use crate::messages::{Assigned, TOPIC};

fn event(event: &str, payload: &str) -> Message {
    Message::builder().header("event_id", event).payload(payload).build()
}

fn event_at(event: &str, payload: &str, offset: i64) -> Message {
    let message = Message::builder().header("event_id", event).payload(payload);
    message.position(Position::new(TOPIC, 0, offset)).build()
}

#[tokio::test]
async fn a_collision_is_parked_verbatim() {
    let database = new_database().await;
    let obeys = Consumer::of::<Obeys>(&());
    let assigned = Assigned::new(&database.pool, &obeys).await;
    assert_eq!(assigned.run(&obeys, &event_at("a", "5", 0)).await.unwrap(), Applied);
    assert_eq!(assigned.run(&obeys, &event_at("a", "6", 1)).await.unwrap(), Parked);
    assert_eq!(effects(&database).await, ["a"]);
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    let [letter] = &letters[..] else { panic!("{letters:?}") };
    assert_eq!((letter.reason.as_str(), letter.offset), (Reason::Collision.as_str(), Some(1)));
    assert_eq!(letter.payload.as_deref(), Some(&b"6"[..]));
    assert!(letter.error.contains(r#"key "a" was already applied with another payload"#), "{}", letter.error);
    assert!(letter.error.contains("`on_collision = skip`"), "{}", letter.error);
    assert_eq!(assigned.progress().await.next, 2);
    // Both once more, as after a crash.
    assert_eq!(assigned.run(&obeys, &event_at("a", "5", 0)).await.unwrap(), Duplicate);
    assert_eq!(assigned.run(&obeys, &event_at("a", "6", 1)).await.unwrap(), AlreadyParked);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (1, 1));
}

#[tokio::test]
async fn an_equal_payload_is_a_duplicate_from_any_source() {
    let database = new_database().await;
    assert_eq!(apply::<Obeys>(&database.pool, &event("a", "5")).await.unwrap(), Applied);
    assert_eq!(apply::<Obeys>(&database.pool, &event("a", "5")).await.unwrap(), Duplicate);
    assert_eq!(apply::<Obeys>(&database.pool, &event("a", "5 ")).await.unwrap(), Parked);
}

#[tokio::test]
async fn another_message_key_collides_if_both_messages_have_one() {
    let database = new_database().await;
    let obeys = Consumer::of::<Obeys>(&());
    let assigned = Assigned::new(&database.pool, &obeys).await;
    let keyed = |id: &str, key: &str, offset| {
        Message::builder()
            .header("event_id", id)
            .key(key)
            .payload("5")
            .position(Position::new(TOPIC, 0, offset))
            .build()
    };
    let batch = [keyed("a", "1", 0), event_at("b", "5", 1), keyed("a", "2", 2), keyed("c", "3", 3)];
    assert_eq!(assigned.run_batch(&obeys, batch, 4).await.unwrap(), [Applied, Applied, Parked, Applied]);
    let batch = [keyed("d", "4", 4), keyed("e", "5", 5)];
    assert_eq!(assigned.run_batch(&obeys, batch, 6).await.unwrap(), [Applied; 2]);
    assert_eq!(assigned.run(&obeys, &keyed("f", "6", 6)).await.unwrap(), Applied);
    for (offset, id) in (7..).zip(["a", "c", "d", "e", "f"]) {
        assert_eq!(
            assigned.run(&obeys, &keyed(id, &offset.to_string(), offset)).await.unwrap(),
            Parked,
            "{id}"
        );
    }
    let batch = [keyed("a", "\"1\"", 12), keyed("b", "1", 13), event_at("c", "5", 14)];
    assert_eq!(assigned.run_batch(&obeys, batch, 15).await.unwrap(), [Duplicate; 3]);
}

#[tokio::test]
async fn a_null_payload_differs_from_an_empty_one() {
    let database = new_database().await;
    let tombstone = Message::builder().header("event_id", "a").build();
    assert_eq!(apply::<Obeys>(&database.pool, &tombstone).await.unwrap(), Applied);
    assert_eq!(apply::<Obeys>(&database.pool, &tombstone).await.unwrap(), Duplicate);
    assert_eq!(apply::<Obeys>(&database.pool, &event("a", "")).await.unwrap(), Parked);
}

#[tokio::test]
async fn the_first_of_two_payloads_in_a_batch_wins() {
    let database = new_database().await;
    let obeys = Consumer::of::<Obeys>(&());
    let assigned = Assigned::new(&database.pool, &obeys).await;
    let messages =
        [event_at("a", "5", 0), event_at("a", "6", 1), event_at("a", "5", 2), event_at("b", "5", 3)];
    let done = assigned.run_batch(&obeys, messages, 4).await.unwrap();
    assert_eq!(done, [Applied, Parked, Duplicate, Applied]);
    assert_eq!(effects(&database).await, ["a", "b"]);
    let later = [event_at("a", "6", 4), event_at("a", "5", 5), event_at("b", "5", 6), event_at("c", "5", 7)];
    let done = assigned.run_batch(&obeys, later, 8).await.unwrap();
    assert_eq!(done, [Parked, Duplicate, Duplicate, Applied]);
}

#[tokio::test]
async fn a_new_message_among_duplicates_stores_its_fingerprint() {
    let database = new_database().await;
    let obeys = Consumer::of::<Obeys>(&());
    let assigned = Assigned::new(&database.pool, &obeys).await;
    assigned.run_batch(&obeys, [event_at("a", "5", 0), event_at("b", "5", 1)], 2).await.unwrap();
    let messages = [event_at("a", "5", 0), event_at("b", "5", 1), event_at("c", "5", 2)];
    assert_eq!(assigned.run_batch(&obeys, messages, 3).await.unwrap(), [Duplicate, Duplicate, Applied]);
    let again = [event_at("c", "5", 3), event_at("c", "6", 4)];
    assert_eq!(assigned.run_batch(&obeys, again, 5).await.unwrap(), [Duplicate, Parked]);
}

#[tokio::test]
async fn an_unreadable_payload_stores_no_fingerprint() {
    let database = new_database().await;
    let decodes = Consumer::of::<Decodes>(&());
    let assigned = Assigned::new(&database.pool, &decodes).await;
    let good = r#"{"amount":5}"#;
    let messages = [event_at("a", "no json", 0), event_at("a", good, 1)];
    assert_eq!(assigned.run_batch(&decodes, messages, 2).await.unwrap(), [Parked, Applied]);
    assert_eq!(assigned.run(&decodes, &event_at("a", good, 2)).await.unwrap(), Duplicate);
    assert_eq!(assigned.run(&decodes, &event_at("a", r#"{"amount":6}"#, 3)).await.unwrap(), Parked);
}

#[tokio::test]
async fn a_batch_handler_gets_no_collisions() {
    let database = new_database().await;
    let many = Consumer::of::<TakesMany>(&());
    let assigned = Assigned::new(&database.pool, &many).await;
    let messages = [event_at("a", "5", 0), event_at("a", "6", 1), event_at("b", "5", 2)];
    assert_eq!(assigned.run_batch(&many, messages, 3).await.unwrap(), [Applied, Parked, Applied]);
    assert_eq!(effects(&database).await, ["a+b"]);
}

#[tokio::test]
async fn on_collision_can_skip_or_disable_the_check() {
    let database = new_database().await;
    for (payload, skips, ignores) in [("5", Applied, Applied), ("6", Collision, Duplicate)] {
        let message = event("a", payload);
        assert_eq!(apply::<SkipsCollisions>(&database.pool, &message).await.unwrap(), skips);
        assert_eq!(apply::<IgnoresCollisions>(&database.pool, &message).await.unwrap(), ignores);
    }
    assert!(dead_letters::list(&database.pool, None, true, 9).await.unwrap().is_empty());
    assert_eq!(keys(&database).await, 2);
    assert_eq!(payloads(&database).await, 1, "nothing is remembered where nobody looks");
}

#[tokio::test]
async fn keys_without_a_fingerprint_are_duplicates() {
    let database = new_database().await;
    apply::<Obeys>(&database.pool, &event("a", "5")).await.unwrap();
    execute(&database, "UPDATE {inbox} SET fingerprint = NULL").await;
    assert_eq!(apply::<Obeys>(&database.pool, &event("a", "6")).await.unwrap(), Duplicate);
}

#[tokio::test]
async fn parked_messages_cause_no_collisions() {
    let database = new_database().await;
    let obeys = Consumer::of::<Obeys>(&());
    let assigned = Assigned::new(&database.pool, &obeys).await;
    let gave_up = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    assert_eq!(assigned.run_task(&obeys, &event_at("a", "5", 0), gave_up).await.unwrap(), Parked);
    super::end_retries(&database).await;
    assert_eq!(assigned.run(&obeys, &event_at("a", "6", 1)).await.unwrap(), Applied);
}

#[tokio::test]
async fn a_filtered_message_writes_nothing() {
    let database = new_database().await;
    let deposits = Consumer::of::<ForDeposits>(&());
    let assigned = Assigned::new(&database.pool, &deposits).await;
    std::assert_matches!(ForDeposits::FILTER, Filter::Header("type", "deposit"));
    let of = |kind: &str, id: &str, offset| {
        let message = Message::builder().header("type", kind).header("event_id", id).payload("{}");
        message.position(Position::new(TOPIC, 0, offset)).build()
    };
    let keyless = Message::builder().header("type", "refund").position(Position::new(TOPIC, 0, 2)).build();
    let messages = [of("refund", "a", 0), of("deposit", "b", 1), keyless, of("deposit", "c", 3)];
    let done = assigned.run_batch(&deposits, messages, 4).await.unwrap();
    assert_eq!(done, [Filtered, Applied, Filtered, Applied]);
    assert_eq!(effects(&database).await, ["b", "c"]);
    assert_eq!(keys(&database).await, 2);
    assert_eq!(assigned.run(&deposits, &of("refund", "d", 4)).await.unwrap(), Filtered);
    assert_eq!(assigned.progress().await.next, 4, "nothing is written for what nobody handles");
}

#[tokio::test]
async fn an_undecidable_filter_parks_the_message() {
    let database = new_database().await;
    let twice = Message::builder().header("type", "deposit").header("type", "refund").header("event_id", "a");
    assert_eq!(apply::<ForDeposits>(&database.pool, &twice.payload("5").build()).await.unwrap(), Parked);
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    assert_eq!(letters[0].reason, Reason::Filter.as_str());
    assert_eq!(letters[0].error, r#"header("type"): repeated with different values"#);
}

#[tokio::test]
async fn the_filter_runs_before_the_tombstone_check() {
    let database = new_database().await;
    let tombstone = |kind: &str| Message::builder().header("type", kind).header("event_id", "a").build();
    assert_eq!(apply::<ForDeposits>(&database.pool, &tombstone("refund")).await.unwrap(), Filtered);
    assert_eq!(apply::<ForDeposits>(&database.pool, &tombstone("deposit")).await.unwrap(), Parked);
}
