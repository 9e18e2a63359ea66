//! Replaying dead letters.

use std::future::pending;
use std::time::Duration;

use handstamp::Disposition::{Applied, Duplicate, Parked};
use handstamp::{Disposition, Failure, FailureKind, Message, Position};
use handstamp_flow::waiting::WaitingState::{
    self, Blocked, Closed, Dead, Leased, Queued, Replaying, Retrying, Stopped,
};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::replay_plan::ReplayLimits;
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::waiting::{WaitingRow, transitions};
use handstamp_inbox::{consumers, db};

use super::handlers::{ByKey, CommitsAndFails, Credits};
use super::{Store, effects, execute, keys, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC, kind, message_at, run_alone};

const LEASE: Duration = Duration::from_mins(1);

/// A database in which these offsets, all of one Kafka key, are dead letters.
async fn parked(offsets: std::ops::Range<i64>) -> (Database<Store>, Consumer<Store>, Assigned<Store>) {
    let database = new_database().await;
    let by_key = Consumer::of::<ByKey>(&());
    let assigned = Assigned::new(&database.pool, &by_key).await;
    for offset in offsets {
        let reason = Reason::Failed;
        let task = Task::Park { reason, error: "there is no account".into(), attempts: 5 };
        let parked = assigned.run_task(&by_key, &event(offset), task).await;
        assert_eq!(parked.unwrap(), Parked);
    }
    (database, by_key, assigned)
}

fn event(offset: i64) -> Message {
    let message = Message::builder().header("event_id", format!("evt-{offset}")).key("a").payload("{}");
    message.position(Position::new(TOPIC, 0, offset)).build()
}

async fn open_account(database: &Database<Store>) {
    execute(database, "INSERT INTO effect (event) VALUES ('account')").await;
}

/// All letters, the oldest first.
async fn letters(database: &Database<Store>) -> Vec<WaitingRow> {
    let mut letters = dead_letters::list(&database.pool, None, true, 100).await.unwrap();
    letters.reverse();
    letters
}

async fn states(database: &Database<Store>) -> Vec<WaitingState> {
    letters(database).await.iter().map(|letter| letter.state).collect()
}

fn outcomes(letters: &[WaitingRow]) -> Vec<Option<&str>> {
    letters.iter().map(|letter| letter.outcome.as_deref()).collect()
}

async fn replay(
    database: &Database<Store>,
    consumer: &Consumer<Store>,
    letter: &WaitingRow,
) -> Result<Disposition, Failure> {
    let batch = Batch {
        coordination: None,
        attempt: 6,
        origin: Origin::replay(letter.id),
        task: Task::Apply,
        ..Batch::direct()
    };
    run_alone(consumer, &Connections::of(&database.pool), &letter.message(), &batch, pending()).await
}

#[tokio::test]
async fn a_dead_letter_stores_its_message_verbatim() {
    let (database, _, assigned) = parked(0..0).await;
    let message = Message::builder()
        .key([0, 0xff])
        .payload("\0no json\u{1b}")
        .header("trace", [0xfe])
        .header("trace", "")
        .null_header("nothing")
        .timestamp(1_700_000_000_123)
        .position(Position::new(TOPIC, 0, 0).with_topic_id(assigned.partition.topic_id))
        .build();
    let by_key = Consumer::of::<ByKey>(&());
    assert_eq!(assigned.run(&by_key, &message).await.unwrap(), Parked);
    let replayed = letters(&database).await[0].message();
    assert_eq!(format!("{replayed:?}"), format!("{message:?}"));
    assert_eq!((replayed.key(), replayed.payload()), (message.key(), message.payload()));
    assert_eq!((replayed.headers(), replayed.timestamp()), (message.headers(), message.timestamp()));
    assert_eq!(replayed.position(), message.position());
}

#[tokio::test]
async fn c26_a_replay_applies_and_closes_atomically() {
    let (database, by_key, assigned) = parked(0..1).await;
    open_account(&database).await;
    let letter = letters(&database).await.remove(0);
    assert_eq!(replay(&database, &by_key, &letter).await.unwrap(), Applied);
    assert_eq!(outcomes(&letters(&database).await), [Some("replayed")]);
    assert_eq!(
        (effects(&database).await, keys(&database).await),
        (vec!["account".into(), "evt-0".into()], 1)
    );
    // A slower attempt closes nothing twice and applies nothing twice.
    assert_eq!(kind(replay(&database, &by_key, &letter).await), FailureKind::Superseded);
    assert_eq!(effects(&database).await.len(), 2);
    assert_eq!(assigned.run(&by_key, &event(1)).await.unwrap(), Applied, "its order goes on");
}

#[tokio::test(flavor = "multi_thread")]
async fn c26_concurrent_replays_close_an_already_applied_event() {
    let (database, by_key, _) = parked(0..1).await;
    open_account(&database).await;
    let resent = Message::builder().header("event_id", "evt-0").payload("{}").build();
    let applied =
        run_alone(&by_key, &Connections::of(&database.pool), &resent, &Batch::direct(), pending()).await;
    assert_eq!(applied.unwrap(), Applied);
    let letter = letters(&database).await.remove(0);
    let (one, two) = tokio::join!(replay(&database, &by_key, &letter), replay(&database, &by_key, &letter));
    let found: Vec<_> = [one, two].into_iter().map(|ended| ended.map_err(|failure| failure.kind())).collect();
    assert!(found.contains(&Ok(Duplicate)), "{found:?}");
    assert!(found.contains(&Err(FailureKind::Superseded)), "{found:?}");
    assert_eq!(outcomes(&letters(&database).await), [Some("applied_elsewhere")]);
    assert_eq!(effects(&database).await, ["account", "evt-0"]);
}

#[tokio::test]
async fn c26_a_failed_replay_stays_open_and_writes_nothing() {
    let (database, by_key, _) = parked(0..1).await;
    let letter = letters(&database).await.remove(0);
    let failure = replay(&database, &by_key, &letter).await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Handler);
    transitions::replay_failed(&database.pool, letter.id.into(), Reason::Failed, &failure.to_string(), None)
        .await
        .unwrap();
    let letter = letters(&database).await.remove(0);
    assert_eq!((letter.closed_at, letter.replays), (None, 1));
    assert_eq!(letter.replay_error.as_deref(), Some("there is no account"));
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

#[tokio::test]
async fn a_dropped_dead_letter_is_not_replayed() {
    let (database, by_key, _) = parked(0..1).await;
    open_account(&database).await;
    let letter = letters(&database).await.remove(0);
    let selection = Selection { letters: vec![letter.id], ..Selection::default() };
    replays::drop_letters(&database.pool, &selection).await.unwrap();
    assert_eq!(kind(replay(&database, &by_key, &letter).await), FailureKind::Superseded);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (1, 0));
    assert_eq!(outcomes(&letters(&database).await), [Some("dropped")]);
}

#[tokio::test]
async fn an_unreadable_or_colliding_replay_stays_open() {
    let (database, by_key, assigned) = parked(0..0).await;
    open_account(&database).await;
    let keyless = Message::builder().payload("{}").position(Position::new(TOPIC, 0, 0)).build();
    assert_eq!(assigned.run(&by_key, &keyless).await.unwrap(), Parked);
    let letter = letters(&database).await.remove(0);
    assert_eq!(kind(replay(&database, &by_key, &letter).await), FailureKind::Key);
    assert_eq!(assigned.run(&by_key, &message_at("evt-1", 1)).await.unwrap(), Applied);
    let other =
        Message::builder().header("event_id", "evt-1").payload("else").position(Position::new(TOPIC, 0, 2));
    assert_eq!(assigned.run(&by_key, &other.build()).await.unwrap(), Parked);
    let letter = letters(&database).await.remove(1);
    assert_eq!(kind(replay(&database, &by_key, &letter).await), FailureKind::Rejected);
    assert_eq!(outcomes(&letters(&database).await), [None, None], "none is closed, none is added");
}

#[tokio::test]
async fn an_in_doubt_replay_adds_and_closes_no_dead_letter() {
    let database = new_database().await;
    let commits = Consumer::of::<CommitsAndFails>(&());
    let assigned = Assigned::new(&database.pool, &commits).await;
    let task = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    assigned.run_task(&commits, &message_at("evt-1", 0), task).await.unwrap();
    let letter = letters(&database).await.remove(0);
    assert_eq!(kind(replay(&database, &commits, &letter).await), FailureKind::TransactionEnded);
    assert_eq!(outcomes(&letters(&database).await), [None]);
}

#[tokio::test]
async fn replays_run_in_order_and_a_failure_cancels_later_ones() {
    let (database, by_key, assigned) = parked(0..1).await;
    for offset in 1..3 {
        assert_eq!(assigned.run(&by_key, &event(offset)).await.unwrap(), Parked);
    }
    let first = letters(&database).await[0].id;
    let selection = Selection { letters: vec![first], ..Selection::default() };
    let plan = replays::request(&database.pool, &selection).await.unwrap();
    assert_eq!(plan.letters.len(), 3, "what was parked behind it goes with it");
    let take = async || handstamp_tests::lease_next(&database.pool, assigned.id, LEASE).await;
    let taken = take().await.expect("the first");
    assert_eq!(taken.id, first);
    assert!(take().await.is_none(), "the others wait for the first, which somebody has");
    transitions::reschedule(&database.pool, &[first], 0, Duration::ZERO).await.unwrap();
    assert_eq!(take().await.map(|letter| letter.id), Some(first));

    open_account(&database).await;
    replay(&database, &by_key, &taken).await.unwrap();
    let second = take().await.expect("the second");
    assert_eq!(second.offset, Some(1));
    transitions::replay_failed(&database.pool, second.id.into(), Reason::Failed, "no", None).await.unwrap();
    assert!(take().await.is_none());
    let tally = replays::progress(&database.pool, &plan.letters).await.unwrap();
    assert_eq!((tally.replayed, tally.failed, tally.waiting), (1, 2, 0));
    let third = letters(&database).await.remove(2);
    assert!(third.replay_error.unwrap().contains(&format!("earlier dead letter {} failed", second.id)));

    let all = Selection { consumer: Some("ByKey".into()), ..Selection::default() };
    let plan = replays::request(&database.pool, &all).await.unwrap();
    while let Some(letter) = take().await {
        replay(&database, &by_key, &letter).await.unwrap();
    }
    let tally = replays::progress(&database.pool, &plan.letters).await.unwrap();
    assert_eq!((tally.replayed, tally.failed, tally.waiting), (2, 0, 0));
    assert_eq!(effects(&database).await, ["account", "evt-0", "evt-1", "evt-2"]);
    assert_eq!(assigned.run(&by_key, &event(3)).await.unwrap(), Applied);
}

/// A busy key would never be free again: something is always parked between the request and the last replay.
#[tokio::test]
async fn newly_blocked_messages_join_a_requested_replay() {
    let (database, by_key, assigned) = parked(0..1).await;
    let plan = replays::request(&database.pool, &Selection::default()).await.unwrap();
    assert_eq!(plan.letters.len(), 1);
    open_account(&database).await;
    for offset in 1..4 {
        assert_eq!(assigned.run(&by_key, &event(offset)).await.unwrap(), Parked);
        let taken = handstamp_tests::lease_next(&database.pool, assigned.id, LEASE).await;
        replay(&database, &by_key, &taken.expect("the next is asked for")).await.unwrap();
    }
    let taken = handstamp_tests::lease_next(&database.pool, assigned.id, LEASE).await;
    replay(&database, &by_key, &taken.expect("the last is asked for")).await.unwrap();
    assert_eq!(assigned.run(&by_key, &event(4)).await.unwrap(), Applied);
    assert_eq!(effects(&database).await, ["account", "evt-0", "evt-1", "evt-2", "evt-3", "evt-4"]);
}

#[tokio::test]
async fn a_blocked_key_passes_through_the_documented_states() {
    let (database, _, assigned) = parked(0..3).await;
    let pool = &database.pool;
    let first = Selection { letters: vec![1], ..Selection::default() };
    assert_eq!(states(&database).await, [Retrying, Blocked, Blocked]);
    replays::cancel(pool, &first).await.unwrap();
    assert_eq!(states(&database).await, [Stopped; 3]);
    replays::request(pool, &first).await.unwrap();
    assert_eq!(states(&database).await, [Replaying, Queued, Queued]);
    handstamp_tests::lease_next(pool, assigned.id, LEASE).await.unwrap();
    assert_eq!(states(&database).await, [Leased, Queued, Queued]);
    transitions::replay_failed(pool, 1.into(), Reason::Failed, "no", None).await.unwrap();
    assert_eq!(states(&database).await, [Dead, Blocked, Blocked]);
    replays::drop_letters(pool, &first).await.unwrap();
    assert_eq!(states(&database).await, [Closed, Queued, Blocked]);
}

#[tokio::test]
async fn abandoned_leases_are_counted_until_an_outcome_is_recorded() {
    let (database, _, assigned) = parked(0..1).await;
    let selection = Selection::default();
    replays::request(&database.pool, &selection).await.unwrap();
    let take = async || handstamp_tests::lease_next(&database.pool, assigned.id, Duration::ZERO).await;
    for times in 1..=3 {
        let taken = take().await.expect("nobody has it");
        assert_eq!(taken.crashes + 1, times);
        transitions::reschedule(&database.pool, &[taken.id], times, Duration::ZERO).await.unwrap();
    }
    let id = letters(&database).await[0].id;
    transitions::reschedule(&database.pool, &[id], 0, Duration::ZERO).await.unwrap();
    assert_eq!(take().await.map(|taken| taken.crashes), Some(0));
    transitions::replay_failed(&database.pool, id.into(), Reason::Failed, "no", None).await.unwrap();
    replays::request(&database.pool, &selection).await.unwrap();
    assert_eq!(take().await.map(|taken| taken.crashes), Some(0));
}

#[tokio::test]
async fn a_dropped_message_can_be_parked_again() {
    let (database, by_key, _) = parked(0..0).await;
    let message = Message::builder().header("event_id", "evt-1").payload("{}").build();
    let task = Task::Park { reason: Reason::Failed, error: "there is no account".into(), attempts: 5 };
    let give_up = Batch { task, ..Batch::direct() };
    for _ in 0..2 {
        let parked =
            run_alone(&by_key, &Connections::of(&database.pool), &message, &give_up, pending()).await;
        assert_eq!(parked.unwrap(), Parked);
        let dropped = replays::drop_letters(&database.pool, &Selection::default()).await.unwrap();
        assert_eq!(dropped.ids.len(), 1);
    }
}

#[tokio::test]
async fn operator_actions_are_audited() {
    let (database, _, _) = parked(0..1).await;
    let selection = Selection { consumer: Some("ByKey".into()), ..Selection::default() };
    replays::request(&database.pool, &selection).await.unwrap();
    replays::drop_letters(&database.pool, &selection).await.unwrap();
    execute(
        &database,
        "INSERT INTO effect (event) SELECT action || ' ' || consumer FROM {audit} WHERE operator LIKE '%@%' ORDER BY id",
    )
    .await;
    assert_eq!(effects(&database).await, ["dlq replay ByKey", "dlq drop ByKey"]);
}

/// As a worker does it from time to time.
async fn close_resent(database: &Database<Store>, consumer: &Consumer<Store>, id: db::ConsumerId) -> usize {
    let resent = replays::request_applied(&database.pool, &[id]).await.unwrap();
    while let Some(letter) = handstamp_tests::lease_next(&database.pool, id, LEASE).await {
        if let Err(failure) = replay(database, consumer, &letter).await {
            transitions::replay_failed(
                &database.pool,
                letter.id.into(),
                Reason::Failed,
                &failure.to_string(),
                None,
            )
            .await
            .unwrap();
        }
    }
    resent
}

fn resent(event: &str, payload: &str, offset: i64) -> Message {
    let message = Message::builder().header("event_id", event).key(event).payload(payload);
    message.position(Position::new(TOPIC, 0, offset)).build()
}

#[tokio::test]
async fn an_applied_resend_closes_its_dead_letter() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let payload = r#"{"amount": 5}"#;
    for (event, reason, offset) in [
        ("a", Reason::Failed, 0),
        ("b", Reason::Rejected, 1),
        ("c", Reason::Failed, 2),
        ("d", Reason::TransactionEnded, 3),
    ] {
        let task = Task::Park { reason, error: "no".into(), attempts: 5 };
        assert_eq!(assigned.run_task(&credits, &resent(event, payload, offset), task).await.unwrap(), Parked);
    }
    assert_eq!(close_resent(&database, &credits, assigned.id).await, 0, "none is applied yet");
    super::end_retries(&database).await;
    // One comes with another payload, and one is not published again.
    for (event, payload, offset) in [("a", payload, 4), ("b", r#"{"amount": 6}"#, 5), ("d", payload, 6)] {
        assert_eq!(assigned.run(&credits, &resent(event, payload, offset)).await.unwrap(), Applied);
    }
    assert_eq!(close_resent(&database, &credits, assigned.id).await, 2);
    let of = |letter: WaitingRow| (letter.outcome, letter.replays, letter.replay_error.is_some());
    let letters: Vec<_> = letters(&database).await.into_iter().map(of).collect();
    let closed = (Some("applied_elsewhere".to_owned()), 0, false);
    assert_eq!(letters, [closed, (None, 1, true), (None, 0, false), (None, 0, false)]);
    assert_eq!(close_resent(&database, &credits, assigned.id).await, 0, "what differs is looked at once");
    assert_eq!(effects(&database).await, ["a", "b", "d"]);
}

/// A key that is about to be forgotten may be gone before the letter is run, which would apply it again.
#[tokio::test]
async fn a_dead_letter_of_a_long_applied_key_stays_open() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    let payload = r#"{"amount": 5}"#;
    let task = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    assigned.run_task(&credits, &resent("a", payload, 0), task).await.unwrap();
    super::end_retries(&database).await;
    assigned.run(&credits, &resent("a", payload, 1)).await.unwrap();
    execute(&database, "UPDATE {inbox} SET at = at - 3660").await;
    assert_eq!(close_resent(&database, &credits, assigned.id).await, 0);
}

/// One failed message and three blocked behind it. The handler now succeeds.
async fn blocked_key() -> (Database<Store>, Consumer<Store>) {
    let (database, by_key, assigned) = parked(0..1).await;
    for offset in 1..4 {
        assert_eq!(assigned.run(&by_key, &event(offset)).await.unwrap(), Parked);
    }
    open_account(&database).await;
    (database, by_key)
}

/// Replays dead letters until none is due, and returns their IDs.
async fn replay_due(database: &Database<Store>, by_key: &Consumer<Store>) -> Vec<i64> {
    let consumer = consumers::list(&database.pool).await.unwrap()[0].id;
    let mut ids = Vec::new();
    while let Some(taken) = handstamp_tests::lease_next(&database.pool, consumer, LEASE).await {
        assert_eq!(replay(database, by_key, &taken).await.unwrap(), Applied);
        ids.push(taken.id);
    }
    ids
}

#[tokio::test]
async fn a_limit_stops_within_a_blocked_key() {
    let (database, by_key) = blocked_key().await;
    let limits = ReplayLimits { count: Some(2), ..ReplayLimits::default() };
    for expected in [[1, 2], [3, 4]] {
        replays::request_limited(&database.pool, &Selection::default(), limits).await.unwrap();
        assert_eq!(replay_due(&database, &by_key).await, expected);
    }
}

#[tokio::test]
async fn a_rate_spaces_out_the_replays_of_a_blocked_key() {
    let (database, by_key) = blocked_key().await;
    for (rate, expected) in [(3.0, [0, 0, 0, 1]), (0.001, [0, 1_000, 2_000, 3_000])] {
        let limits = ReplayLimits { rate: Some(rate), ..ReplayLimits::default() };
        replays::request_limited(&database.pool, &Selection::default(), limits).await.unwrap();
        let due: Vec<_> = letters(&database).await.iter().map(|letter| letter.replay_at.unwrap()).collect();
        assert_eq!(due.iter().map(|at| at - due[0]).collect::<Vec<_>>(), expected);
    }
    assert_eq!(replay_due(&database, &by_key).await, [1]);
}

#[tokio::test]
async fn a_running_replay_does_not_restart_cancelled_ones() {
    let (database, by_key) = blocked_key().await;
    let first = Selection { letters: vec![1], ..Selection::default() };
    let plan = replays::request(&database.pool, &first).await.unwrap();
    let running = letters(&database).await.remove(0);
    assert_eq!(replays::cancel(&database.pool, &first).await.unwrap(), [1, 2, 3, 4]);
    assert_eq!(replay(&database, &by_key, &running).await.unwrap(), Applied);
    assert_eq!(replay_due(&database, &by_key).await, [0; 0]);
    let tally = replays::progress(&database.pool, &plan.letters).await.unwrap();
    assert_eq!((tally.replayed, tally.cancelled, tally.failed), (1, 3, 0));
    assert_eq!(states(&database).await, [Closed, Stopped, Stopped, Stopped]);
    assert!(letters(&database).await.iter().all(|letter| letter.replay_error.is_none()));
    replays::request(&database.pool, &Selection::default()).await.unwrap();
    assert_eq!(replay_due(&database, &by_key).await, [2, 3, 4]);
}

#[tokio::test]
async fn a_longer_retry_window_resumes_the_retries_that_had_ended() {
    let (database, _, assigned) = parked(0..1).await;
    execute(&database, "UPDATE {dead_letters} SET replay_at = NULL").await;
    for (window, state) in [(Duration::ZERO, Dead), (Duration::from_hours(1), Retrying)] {
        transitions::resume_retries(&database.pool, assigned.id, window).await.unwrap();
        assert_eq!(states(&database).await, [state]);
    }
}
