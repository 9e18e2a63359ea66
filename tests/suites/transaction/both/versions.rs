//! Events that are applied by the version they carry.

use handstamp::Disposition::{Applied, Duplicate, Parked, Stale};
use handstamp::{EventId, FailureKind, Message, Position, apply, idempotent};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::dead_letters::{self, Selection, replays};
use handstamp_inbox::failure::Reason;

use super::handlers::record;
use super::{Connection, Store, effects, execute, in_dialect, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC};

#[idempotent(consumer = "latest", key = header("event_id"), newer(json("/created"), per = json("/id"), equal = apply))]
async fn latest(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await
}

#[idempotent(consumer = "versioned", key = header("event_id"), newer(json("/version"), per = json("/id"), equal = park))]
async fn versioned(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await
}

#[idempotent(consumer = "replaced", key = header("event_id"), mode = upsert("the row is replaced whole"),
             newer(json("/version"), per = json("/id"), equal = apply))]
async fn replaced(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await
}

#[idempotent(consumer = "counted", key = header("event_id"), sequence(json("/version"), per = json("/id")))]
async fn counted(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    if id == "fails" {
        return Err(sqlx::Error::RowNotFound);
    }
    record(&id, conn).await
}

fn event(event: &str, id: &str, version: impl std::fmt::Display) -> Message {
    let payload = format!(r#"{{"id": "{id}", "created": {version}, "version": {version}}}"#);
    Message::builder().header("event_id", event).payload(payload).build()
}

fn event_at(name: &str, version: i64, offset: i64) -> Message {
    let payload = format!(r#"{{"id": "account", "version": {version}}}"#);
    let message = Message::builder().header("event_id", name).payload(payload);
    message.position(Position::new(TOPIC, 0, offset)).build()
}

/// Does what a worker does with letters that are to be run again.
async fn replay_due(
    database: &Database<Store>,
    consumer: &Consumer<Store>,
    id: handstamp_inbox::db::ConsumerId,
) {
    use handstamp_inbox::transaction::Connections;
    let lease = std::time::Duration::from_mins(1);
    while let Some(taken) = handstamp_tests::lease_next(&database.pool, id, lease).await {
        let letter = taken;
        let job = Batch {
            coordination: None,
            attempt: 2,
            origin: Origin::replay(letter.id),
            task: Task::Apply,
            ..Batch::direct()
        };
        let message = letter.message();
        let never = Box::pin(std::future::pending());
        consumer
            .run(&Connections::of(&database.pool), &[&message], &job, never)
            .await
            .expect("its turn has come");
    }
}

async fn open_dead_letters(database: &Database<Store>) -> Vec<(String, String)> {
    let letters = dead_letters::list(&database.pool, None, false, 99).await.unwrap();
    letters.into_iter().rev().map(|letter| (letter.reason, letter.error)).collect()
}

#[tokio::test]
async fn c30_the_later_of_equal_times_wins_and_older_is_stale() {
    let database = new_database().await;
    let deliver = async |name: &str, created: i64| {
        apply::<latest>(&database.pool, &event(name, "sub_1", created)).await.unwrap()
    };
    assert_eq!(deliver("trialing", 1_700_000_000).await, Applied);
    assert_eq!(deliver("active", 1_700_000_000).await, Applied);
    assert_eq!(deliver("incomplete", 1_699_999_999).await, Stale);
    assert_eq!(deliver("active", 1_700_000_000).await, Duplicate);
    assert_eq!(deliver("incomplete", 1_699_999_999).await, Duplicate);
    assert_eq!(effects(&database).await, ["trialing", "active"]);
}

#[tokio::test]
async fn c30_stale_events_are_detected_without_an_inbox() {
    let database = new_database().await;
    let deliver = async |name: &str, version: i64| {
        apply::<replaced>(&database.pool, &event(name, "1", version)).await.unwrap()
    };
    assert_eq!(deliver("b", 2).await, Applied);
    assert_eq!(deliver("a", 1).await, Stale);
    assert_eq!(deliver("b", 2).await, Applied);
    assert_eq!(deliver("c", 3).await, Applied);
    assert_eq!(effects(&database).await, ["b", "b", "c"]);
}

#[tokio::test]
async fn c30_two_events_with_one_version_conflict() {
    let database = new_database().await;
    let deliver = async |name: &str, id: &str, version: &str| {
        apply::<versioned>(&database.pool, &event(name, id, version)).await.unwrap()
    };
    assert_eq!(deliver("a", "1", "5").await, Applied);
    assert_eq!(deliver("b", "1", "6").await, Applied);
    assert_eq!(deliver("c", "1", "6").await, Parked);
    assert_eq!(deliver("d", "1", "4").await, Stale);
    assert_eq!(deliver("e", "2", "4").await, Applied, "of another entity");
    assert_eq!(deliver("f", "1", r#""10""#).await, Applied, "10 is more than 6");
    for (name, version) in [("g", "null"), ("h", "-1"), ("i", "1.5")] {
        assert_eq!(deliver(name, "1", version).await, Parked, "{version}");
    }
    assert_eq!(effects(&database).await, ["a", "b", "e", "f"]);
    let letters = open_dead_letters(&database).await;
    assert!(letters.iter().all(|(reason, _)| reason == Reason::Version.as_str()), "{letters:?}");
    assert!(letters[0].1.contains("another event was already applied as version 6"), "{letters:?}");
}

#[tokio::test]
async fn c30_concurrent_versions_end_at_the_highest() {
    let database = new_database().await;
    apply::<versioned>(&database.pool, &event("0", "1", 0)).await.unwrap();
    let deliver = async |version: i64| {
        apply::<versioned>(&database.pool, &event(&version.to_string(), "1", version)).await.unwrap()
    };
    tokio::join!(deliver(6), deliver(3), deliver(5), deliver(4));
    let mut applied: Vec<i64> = effects(&database).await.iter().map(|event| event.parse().unwrap()).collect();
    assert_eq!(applied.last(), Some(&6), "{applied:?}");
    let as_applied = applied.clone();
    applied.sort_unstable();
    assert_eq!(applied, as_applied);
}

#[tokio::test]
async fn early_messages_count_as_parked_beyond_ten_thousand() {
    let database = new_database().await;
    let counted = Consumer::of::<counted>(&());
    let assigned = Assigned::new(&database.pool, &counted).await;
    let done = assigned.run_whole(&counted, [event_at("3", 3, 0)], 1).await.unwrap();
    let reasons: Vec<_> = done.parked.iter().map(|parked| parked.reason).collect();
    assert_eq!((reasons.as_slice(), done.given_up), (&[Reason::Early][..], 0));
    let others = "WITH RECURSIVE series (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM series WHERE n < 10000)
                  INSERT INTO {dead_letters} (consumer, reason, error, attempts, headers)
                  SELECT 1, 'early', '', 0, <bytes> FROM series";
    execute(&database, &in_dialect(others, "")).await;
    let done = assigned.run_whole(&counted, [event_at("4", 4, 1), event_at("5", 5, 2)], 3).await.unwrap();
    assert_eq!(done.given_up, 2);
}

#[tokio::test]
async fn early_messages_wait_and_apply_in_order() {
    let database = new_database().await;
    let counted = Consumer::of::<counted>(&());
    let assigned = Assigned::new(&database.pool, &counted).await;
    assert_eq!(assigned.run(&counted, &event_at("3", 3, 0)).await.unwrap(), Parked);
    assert_eq!(assigned.run(&counted, &event_at("2", 2, 1)).await.unwrap(), Parked);
    assert_eq!(assigned.progress().await.next, 2);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, [] as [&str; 0], "nothing is due yet");
    let rest = [event_at("1", 1, 2), event_at("5", 5, 3), event_at("once more", 1, 4)];
    assert_eq!(assigned.run_batch(&counted, rest, 5).await.unwrap(), [Applied, Parked, Stale]);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, ["1", "2", "3"]);
    assert_eq!(assigned.run(&counted, &event_at("4", 4, 5)).await.unwrap(), Applied);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, ["1", "2", "3", "4", "5"]);
    assert_eq!(open_dead_letters(&database).await, []);
}

#[tokio::test]
async fn a_sequence_waits_for_failed_and_skips_dropped_versions() {
    let database = new_database().await;
    let counted = Consumer::of::<counted>(&());
    let assigned = Assigned::new(&database.pool, &counted).await;
    let parked = Task::Park { reason: Reason::Failed, error: "no".to_owned(), attempts: 5 };
    assert_eq!(assigned.run_task(&counted, &event_at("fails", 1, 0), parked).await.unwrap(), Parked);
    assert_eq!(assigned.run(&counted, &event_at("2", 2, 1)).await.unwrap(), Parked);
    assert_eq!(assigned.run(&counted, &event_at("3", 3, 2)).await.unwrap(), Parked);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, [] as [&str; 0]);
    let failed = Selection { reason: Some(Reason::Failed.as_str().to_owned()), ..Selection::default() };
    assert_eq!(replays::drop_letters(&database.pool, &failed).await.unwrap().ids.len(), 1);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, ["2", "3"]);
}

#[tokio::test]
async fn dropping_a_keyless_event_resumes_its_sequence() {
    let database = new_database().await;
    let counted = Consumer::of::<counted>(&());
    let assigned = Assigned::new(&database.pool, &counted).await;
    let keyless = |version: i64, offset| {
        let message = Message::builder().payload(format!(r#"{{"id": "account", "version": {version}}}"#));
        message.position(Position::new(TOPIC, 0, offset)).build()
    };
    let unkeyed = Selection { reason: Some(Reason::Key.as_str().to_owned()), ..Selection::default() };
    assert_eq!(assigned.run(&counted, &keyless(1, 0)).await.unwrap(), Parked);
    assert_eq!(replays::drop_letters(&database.pool, &unkeyed).await.unwrap().ids.len(), 1);
    assert_eq!(assigned.run(&counted, &event_at("2", 2, 1)).await.unwrap(), Applied);
    let batch = [keyless(3, 2), event_at("4", 4, 3)];
    assert_eq!(assigned.run_batch(&counted, batch, 4).await.unwrap(), [Parked, Parked]);
    assert_eq!(replays::drop_letters(&database.pool, &unkeyed).await.unwrap().ids.len(), 1);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, ["2", "4"]);
    assert_eq!(open_dead_letters(&database).await, []);
}

#[tokio::test]
async fn apply_refuses_early_messages_without_parking() {
    let database = new_database().await;
    let early = apply::<counted>(&database.pool, &event("2", "account", 2)).await.unwrap_err();
    assert_eq!(early.kind(), FailureKind::Cancelled, "{early}");
    for name in ["1", "2"] {
        let version: i64 = name.parse().unwrap();
        assert_eq!(
            apply::<counted>(&database.pool, &event(name, "account", version)).await.unwrap(),
            Applied
        );
    }
    assert_eq!(open_dead_letters(&database).await, []);
}

#[tokio::test]
async fn dropping_an_early_message_skips_no_earlier_version() {
    let database = new_database().await;
    let counted = Consumer::of::<counted>(&());
    let assigned = Assigned::new(&database.pool, &counted).await;
    for version in [3, 2] {
        let event = event_at(&version.to_string(), version, 3 - version);
        assert_eq!(assigned.run(&counted, &event).await.unwrap(), Parked);
    }
    let third = dead_letters::list(&database.pool, None, false, 9).await.unwrap().pop().expect("a letter");
    let selection = Selection { letters: vec![third.id], ..Selection::default() };
    replays::drop_letters(&database.pool, &selection).await.unwrap();
    let rest = [event_at("1", 1, 2), event_at("4", 4, 3)];
    assert_eq!(assigned.run_batch(&counted, rest, 4).await.unwrap(), [Applied, Parked]);
    replay_due(&database, &counted, assigned.id).await;
    assert_eq!(effects(&database).await, ["1", "2", "4"]);
}

#[tokio::test]
async fn a_sequence_gap_names_the_entity_and_the_missing_version() {
    let (database, consumer) = (new_database().await, Consumer::of::<counted>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let events = [event_at("a", 3, 0), event_at("b", 1, 1)];
    assert_eq!(assigned.run_batch(&consumer, events, 2).await.unwrap(), [Parked, Applied]);
    assert_eq!(assigned.run(&consumer, &event_at("c", 5, 2)).await.unwrap(), Parked);
    let letters = open_dead_letters(&database).await;
    for (index, version) in [(0, 3), (1, 5)] {
        let text = format!("version {version} of its entity is waiting for version 2");
        assert!(letters[index].1.contains(&text), "{letters:?}");
    }
}
