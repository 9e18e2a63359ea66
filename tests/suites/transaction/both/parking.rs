use handstamp::{Disposition, FailureKind, Message, MessageBuilder, Position, apply};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::copies::Uncopied;
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::{self, WaitingRow};

use super::handlers::{
    Commits, CommitsAndBegins, CommitsAndDawdles, CommitsAndFails, CommitsAndLosesAnother, CommitsAndWaits,
    CommitsBeginsAndErrs, Credits, Decodes, Gate, Rejects, RollsBack, SkipsTombstones, TakesTombstones,
};
use super::{Store, effects, keys, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, kind, message, message_at, run_alone};
use handstamp_inbox::dead_letters;

async fn letters(database: &Database<Store>) -> Vec<WaitingRow> {
    dead_letters::list(&database.pool, None, false, 100).await.unwrap()
}

fn at(builder: MessageBuilder, offset: i64) -> Message {
    builder.position(Position::new(TOPIC, 0, offset)).build()
}

#[tokio::test]
async fn a_message_without_a_key_is_parked_verbatim() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let (key, payload) = (b"key\0\xff".as_slice(), b"{\"amount\": 5}\0\xfe".as_slice());
    let keyless =
        Message::builder().key(key).payload(payload).header(b"trace\xff", b"\0\x80").null_header("empty");
    let keyless = at(keyless.timestamp(1_700_000_000_123), 0);
    assert_eq!(assigned.run(&credits, &keyless).await.unwrap(), Disposition::Parked);
    assert_eq!(assigned.run(&credits, &message_at("evt-2", 1)).await.unwrap(), Disposition::Applied);

    let letters = letters(&database).await;
    let [letter] = &letters[..] else { panic!("{letters:?}") };
    assert_eq!((letter.reason.as_str(), letter.consumer.as_str()), ("key", "Credits"));
    assert_eq!((letter.topic.as_deref(), letter.partition, letter.offset), (Some(TOPIC), Some(0), Some(0)));
    assert_eq!(letter.message_key.as_deref(), Some(key));
    assert_eq!(letter.payload.as_deref(), Some(payload));
    assert_eq!(letter.headers, keyless.headers());
    assert_eq!(letter.timestamp, Some(1_700_000_000_123));
    assert_eq!(effects(&database).await, ["evt-2"]);
}

#[tokio::test]
async fn an_undecodable_message_is_parked_without_a_key_in_the_inbox() {
    let database = new_database().await;
    let decodes = Consumer::of::<Decodes>(&());
    let assigned = Assigned::new(&database.pool, &decodes).await;
    let poison = at(Message::builder().header("event_id", "evt-1").payload("not json"), 0);
    assert_eq!(assigned.run(&decodes, &poison).await.unwrap(), Disposition::Parked);
    assert_eq!(letters(&database).await[0].reason, "decode");
    assert_eq!(keys(&database).await, 0);
    assert_eq!(assigned.progress().await.next, 1);
}

#[tokio::test]
async fn a_rejected_message_is_parked_with_a_storable_error() {
    let database = new_database().await;
    let rejects = Consumer::of::<Rejects>(&());
    let assigned = Assigned::new(&database.pool, &rejects).await;
    assert_eq!(assigned.run(&rejects, &message_at("evt-1", 0)).await.unwrap(), Disposition::Parked);
    let letter = letters(&database).await.remove(0);
    assert_eq!(
        (letter.reason.as_str(), letter.error.as_str()),
        ("rejected", "a deposit is po\u{fffd}sitive")
    );
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
    assert_eq!(assigned.progress().await.next, 1);
}

#[tokio::test]
async fn a_message_that_kept_failing_is_parked_with_its_attempts() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let park = Task::Park { reason: Reason::Failed, error: "no account 7".into(), attempts: 5 };
    let parked = assigned.run_task(&credits, &message_at("evt-1", 0), park).await;
    assert_eq!(parked.unwrap(), Disposition::Parked);
    let letter = letters(&database).await.remove(0);
    assert_eq!((letter.reason.as_str(), letter.error.as_str()), ("failed", "no account 7"));
    assert_eq!(letter.attempts, 5);
    assert_eq!(keys(&database).await, 0);
}

#[tokio::test]
async fn a_redelivery_adds_no_second_dead_letter() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let keyless = at(Message::builder().payload("5"), 0);
    assert_eq!(assigned.run(&credits, &keyless).await.unwrap(), Disposition::Parked);
    assert_eq!(assigned.run(&credits, &keyless).await.unwrap(), Disposition::AlreadyParked);
    assert_eq!(letters(&database).await.len(), 1);
}

#[tokio::test]
async fn direct_parking_distinguishes_payloads() {
    let database = new_database().await;
    for payload in ["5", "5", "6"] {
        let keyless = Message::builder().payload(payload).build();
        assert_eq!(apply::<Credits>(&database.pool, &keyless).await.unwrap(), Disposition::Parked);
    }
    let letters = letters(&database).await;
    assert_eq!(letters.len(), 2);
    assert_eq!((letters[0].source.as_deref(), letters[0].offset), (Some("apply"), None));
}

#[tokio::test]
async fn c12_a_tombstone_is_skipped_on_request_or_reaches_an_option() {
    let database = new_database().await;
    let tombstone = Message::builder().header("event_id", "evt-1").build();
    assert_eq!(apply::<SkipsTombstones>(&database.pool, &tombstone).await.unwrap(), Disposition::Skipped);
    assert_eq!(apply::<TakesTombstones>(&database.pool, &tombstone).await.unwrap(), Disposition::Applied);
    assert_eq!(effects(&database).await, ["evt-1 is gone"]);
}

#[tokio::test]
async fn c12_a_tombstone_is_parked_by_default() {
    let database = new_database().await;
    let parks = Consumer::of::<Decodes>(&());
    let assigned = Assigned::new(&database.pool, &parks).await;
    let tombstone = at(Message::builder().header("event_id", "evt-1"), 0);
    assert_eq!(assigned.run(&parks, &tombstone).await.unwrap(), Disposition::Parked);
    let letter = letters(&database).await.remove(0);
    assert_eq!((letter.reason.as_str(), letter.payload), ("tombstone", None));
}

async fn ends_its_transaction(handler: &Consumer<Store>) -> (Database<Store>, Assigned<Store>) {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, handler).await;
    let ended = assigned.run(handler, &message_at("evt-1", 0)).await;
    assert_eq!(kind(ended), FailureKind::TransactionEnded);
    let letter = letters(&database).await.remove(0);
    assert_eq!((letter.reason.as_str(), letter.offset), ("transaction_ended_by_handler", Some(0)));
    assert_eq!(assigned.progress().await.next, 0);
    (database, assigned)
}

#[tokio::test]
async fn a_commit_in_the_handler_is_caught_and_parked() {
    let (database, assigned) = ends_its_transaction(&Consumer::of::<Commits>(&())).await;
    assert_eq!(effects(&database).await, ["evt-1"]);
    drop(assigned);
}

#[tokio::test]
async fn a_commit_before_a_failure_is_caught() {
    let (database, _) = ends_its_transaction(&Consumer::of::<CommitsAndFails>(&())).await;
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_commit_before_a_timeout_is_caught() {
    let (database, _) = ends_its_transaction(&Consumer::of::<CommitsAndDawdles>(&())).await;
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_commit_and_begin_before_an_error_is_caught() {
    let (database, _) = ends_its_transaction(&Consumer::of::<CommitsBeginsAndErrs>(&())).await;
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_commit_before_another_connection_fails_is_caught() {
    let (database, _) = ends_its_transaction(&Consumer::of::<CommitsAndLosesAnother>(&())).await;
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_commit_before_cancellation_is_caught() {
    let database = new_database().await;
    let gate = Gate::new();
    let handler = Consumer::of::<CommitsAndWaits>(&gate);
    let assigned = Assigned::new(&database.pool, &handler).await;
    let batch = Batch {
        coordination: None,
        attempt: 1,
        origin: Origin::Log(vec![assigned.tracking(1)]),
        task: Task::Apply,
        ..Batch::direct()
    };
    let (connections, message) = (Connections::of(&database.pool), message_at("evt-1", 0));
    let ended = run_alone(&handler, &connections, &message, &batch, gate.wait_until_entered()).await;
    assert_eq!(kind(ended), FailureKind::TransactionEnded);
    assert_eq!(letters(&database).await[0].reason, "transaction_ended_by_handler");
}

#[tokio::test]
async fn a_commit_and_begin_is_caught_and_parked() {
    let (database, _) = ends_its_transaction(&Consumer::of::<CommitsAndBegins>(&())).await;
    assert_eq!(effects(&database).await, ["evt-1"]);
}

#[tokio::test]
async fn a_rollback_in_the_handler_is_caught_and_loses_nothing() {
    let (database, assigned) = ends_its_transaction(&Consumer::of::<RollsBack>(&())).await;
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
    let again = assigned.run(&Consumer::of::<RollsBack>(&()), &message_at("evt-1", 0)).await;
    assert_eq!(kind(again), FailureKind::TransactionEnded);
    assert_eq!(letters(&database).await.len(), 1);
}

#[tokio::test]
async fn dead_letters_are_copied_once() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    for offset in 0..3 {
        assigned.run(&credits, &at(Message::builder().payload("5"), offset)).await.unwrap();
    }
    let relay = Uncopied::take(&database.pool, &[assigned.id], 0, 2).await.unwrap();
    let taken: Vec<_> = relay.letters.iter().map(|letter| letter.id).collect();
    assert_eq!(relay.letters.iter().map(|letter| letter.offset).collect::<Vec<_>>(), [Some(0), Some(1)]);
    relay.done(&taken[..1], &[]).await.unwrap();
    let relay = Uncopied::take(&database.pool, &[assigned.id], 0, 10).await.unwrap();
    assert_eq!(relay.letters.iter().map(|letter| letter.offset).collect::<Vec<_>>(), [Some(1), Some(2)]);
}

#[tokio::test]
async fn a_dead_letter_is_found_by_id() {
    let database = new_database().await;
    apply::<Credits>(&database.pool, &Message::builder().payload("5").build()).await.unwrap();
    let listed = letters(&database).await.remove(0);
    assert_eq!(
        dead_letters::show(&database.pool, listed.id).await.unwrap().payload.as_deref(),
        Some(&b"5"[..])
    );
    assert_eq!(kind(dead_letters::show(&database.pool, listed.id + 1).await), FailureKind::Configuration);
}

#[tokio::test]
async fn dead_letters_are_listed_by_consumer() {
    let database = new_database().await;
    apply::<Credits>(&database.pool, &Message::builder().payload("5").build()).await.unwrap();
    let of = async |name| dead_letters::list(&database.pool, Some(name), false, 10).await.unwrap().len();
    assert_eq!((of("Credits").await, of("Others").await), (1, 0));
    assert_eq!(apply::<Credits>(&database.pool, &message("evt-1")).await.unwrap(), Disposition::Applied);
}

#[tokio::test]
async fn keyless_messages_with_one_payload_each_get_a_dead_letter() {
    let database = new_database().await;
    for (id, account) in [("1", "a"), ("2", "a"), ("2", "b"), ("1", "a")] {
        let message = Message::builder().header("eventid", id).key(account).payload("{}").build();
        assert_eq!(apply::<Credits>(&database.pool, &message).await.unwrap(), Disposition::Parked);
    }
    assert_eq!(dead_letters::list(&database.pool, None, false, 9).await.unwrap().len(), 3);
}

async fn park(database: &Database<Store>, reason: Reason, payload: &'static str) -> Option<i64> {
    let consumer = Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await.id;
    let letter = waiting::NewRow {
        tenant: None,
        failed_build: None,
        is_set_apart: false,
        consumer,
        reason,
        error: "",
        attempts: 1,
        message: &Message::builder().payload(payload).build(),
        key: None,
        order_key: None,
        sequence: None,
        position: None,
        source: "queue",
        unit: 0,
        retry_in: None,
    };
    let mut transaction = database.pool.begin().await.unwrap();
    let id = waiting::park::<Store>(&mut transaction, &letter).await.unwrap();
    transaction.commit().await.unwrap();
    id
}

#[tokio::test]
async fn an_upsert_that_undoes_another_waits_in_its_own_row() {
    let database = new_database().await;
    for payload in ["a", "b", "a"] {
        assert!(park(&database, Reason::Blocked, payload).await.is_some());
    }
}

#[tokio::test]
async fn an_ended_transaction_replaces_an_earlier_reason() {
    let database = new_database().await;
    for reason in [Reason::Failed, Reason::TransactionEnded, Reason::Failed] {
        park(&database, reason, "a").await;
    }
    std::assert_matches!(&letters(&database).await[..], [only] if only.has_reason(Reason::TransactionEnded));
}

#[tokio::test]
async fn a_deploy_does_not_release_what_the_caller_of_apply_may_have_overtaken() {
    let database = new_database().await;
    for builder in [Message::builder().key("address-7"), Message::builder()] {
        let id = letters(&database).await.len().to_string();
        let message = builder.header("event_id", id).payload("?").build();
        assert_eq!(apply::<Decodes>(&database.pool, &message).await.unwrap(), Disposition::Parked);
    }
    let letters = letters(&database).await;
    assert!(letters.iter().all(|letter| letter.awaits_deploy == letter.message_key.is_none()), "{letters:?}");
}
