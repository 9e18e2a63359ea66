//! `newer` with a producer that writes times as dates and as numbers, or in several units.

use std::fmt::Display;

use handstamp::Disposition::{Applied, Parked, Stale};
use handstamp::{EventId, Handler, Message, Position, apply, idempotent};
use handstamp_inbox::apply::{Batch, Consumer, Origin};
use handstamp_inbox::dead_letters;
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::Connections;

use super::handlers::record;
use super::{Connection, Store, effects, new_database};
use crate::database::Database;
use crate::messages::{Assigned, TOPIC};

#[idempotent(consumer = "latest", key = header("event_id"), newer(header("at"), per = header("id"), equal = apply))]
async fn latest(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await
}

#[idempotent(consumer = "logged", key = header("event_id"), newer(header("lsn"), per = header("id"), equal = skip))]
async fn logged(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await
}

#[idempotent(consumer = "blocking", key = header("event_id"), on_failure = block,
             newer(header("at"), per = header("id"), equal = apply))]
async fn blocking(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await
}

/// Three instants in ascending order, each as a date, in seconds and in milliseconds.
const TIMES: [[&str; 3]; 3] = [
    ["2020-09-13T12:26:40Z", "1600000000", "1600000000000"],
    ["2023-11-14T22:13:20Z", "1700000000", "1700000000000"],
    ["2025-06-15T15:06:40Z", "1750000000", "1750000000000"],
];
const DATE: usize = 0;
const SECONDS: usize = 1;
const MILLISECONDS: usize = 2;

fn builder(entity: impl Display, at: &str) -> handstamp::MessageBuilder {
    let message = Message::builder().header("event_id", format!("{entity} {at}"));
    message.header("id", entity.to_string()).header("at", at).header("lsn", at)
}

fn event(entity: impl Display, at: &str) -> Message {
    builder(entity, at).build()
}

/// Replays every open dead letter in order, and returns how many remain open.
async fn replay_all(database: &Database<Store>) -> usize {
    let consumer = Consumer::of::<latest>(&());
    let open = async || dead_letters::list(&database.pool, None, false, 99).await.unwrap();
    for letter in open().await.into_iter().rev() {
        let job = Batch { origin: Origin::replay(letter.id), ..Batch::direct() };
        let never = Box::pin(std::future::pending());
        let done = consumer.run(&Connections::of(&database.pool), &[&letter.message()], &job, never).await;
        if let Err(failed) = done {
            assert!(failed.failure.to_string().contains("another form"), "{}", failed.failure);
        }
    }
    open().await.len()
}

#[tokio::test]
async fn an_older_event_in_another_form_never_wins() {
    let database = new_database().await;
    let cases = [
        (DATE, SECONDS, Parked),
        (DATE, MILLISECONDS, Parked),
        (SECONDS, DATE, Parked),
        (SECONDS, MILLISECONDS, Parked),
        (MILLISECONDS, DATE, Parked),
        (MILLISECONDS, SECONDS, Stale),
    ];
    for (entity, (stored, older, outcome)) in cases.into_iter().enumerate() {
        let deliver = async |at| apply::<latest>(&database.pool, &event(entity, at)).await.unwrap();
        assert_eq!(deliver(TIMES[1][stored]).await, Applied);
        assert_eq!(deliver(TIMES[0][older]).await, outcome, "{stored} {older}");
    }
    let letters = dead_letters::list(&database.pool, None, false, 99).await.unwrap();
    assert!(letters.iter().all(|letter| letter.reason == Reason::Version.as_str()), "{letters:?}");
    let text = "version 1600000000 has another form than the entity's last version, 2023-11-14T22:13:20Z";
    assert!(letters.last().unwrap().error.starts_with(text), "{letters:?}");
    assert_eq!(replay_all(&database).await, 1, "only a larger number may be a counter instead of stale");
    assert_eq!(effects(&database).await.len(), cases.len());
}

#[tokio::test]
async fn replaying_a_later_event_changes_the_form_of_its_entity() {
    for (old, new) in [(DATE, MILLISECONDS), (MILLISECONDS, DATE), (MILLISECONDS, SECONDS)] {
        let database = new_database().await;
        let deliver = async |at| apply::<latest>(&database.pool, &event("a", at)).await.unwrap();
        assert_eq!((deliver(TIMES[0][old]).await, deliver(TIMES[1][new]).await), (Applied, Parked));
        assert_eq!(replay_all(&database).await, 0);
        assert_eq!(deliver(TIMES[2][new]).await, Applied, "{old} {new}");
        assert_eq!(deliver(TIMES[1][old]).await, Parked, "later than the old form's last version only");
        assert_eq!(effects(&database).await.len(), 3);
    }
}

#[tokio::test]
async fn a_replay_applies_no_event_that_may_be_older() {
    let database = new_database().await;
    let pairs = [
        ("5", TIMES[1][DATE]),
        (TIMES[1][DATE], "5"),
        (TIMES[1][SECONDS], "2023-11-14T22:13:20.5Z"),
        (TIMES[1][SECONDS], "946684800000"),
    ];
    for (entity, (stored, unordered)) in pairs.into_iter().enumerate() {
        let deliver = async |at| apply::<latest>(&database.pool, &event(entity, at)).await.unwrap();
        assert_eq!((deliver(stored).await, deliver(unordered).await), (Applied, Parked));
    }
    assert_eq!(replay_all(&database).await, pairs.len());
}

#[tokio::test]
async fn a_handler_that_cannot_park_compares_the_times() {
    let database = new_database().await;
    for (at, outcome) in [
        ("2023-11-14T22:13:20.100Z", Applied),
        (TIMES[0][SECONDS], Stale),
        ("1700000000900", Applied),
        ("2023-11-14T22:13:20.500Z", Stale),
        (TIMES[2][SECONDS], Applied),
    ] {
        assert_eq!(apply::<blocking>(&database.pool, &event("a", at)).await.unwrap(), outcome, "{at}");
    }
}

#[tokio::test]
async fn forms_are_compared_within_a_batch() {
    let (database, consumer) = (new_database().await, Consumer::of::<latest>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let events = [
        ("a", TIMES[1][SECONDS]),
        ("b", TIMES[1][DATE]),
        ("a", TIMES[0][DATE]),
        ("a", TIMES[0][MILLISECONDS]),
        ("b", TIMES[0][SECONDS]),
        ("a", TIMES[2][SECONDS]),
    ];
    let batch: [Message; 6] = std::array::from_fn(|index| {
        let (entity, at) = events[index];
        builder(entity, at).position(Position::new(TOPIC, 0, index.try_into().unwrap())).build()
    });
    let done = assigned.run_whole(&consumer, batch, 6).await.unwrap();
    assert_eq!(done.dispositions, [Applied, Applied, Parked, Parked, Parked, Applied]);
    assert_eq!(done.unusable.iter().map(|value| value.option).collect::<Vec<_>>(), ["newer"; 3]);
}

#[tokio::test]
async fn of_concurrent_first_events_in_two_forms_one_is_parked() {
    let database = new_database().await;
    apply::<latest>(&database.pool, &event("registers", "1")).await.unwrap();
    for entity in 0..20 {
        let deliver = async |at| apply::<latest>(&database.pool, &event(entity, at)).await.unwrap();
        let outcomes = tokio::join!(deliver(TIMES[1][DATE]), deliver(TIMES[0][SECONDS]));
        std::assert_matches!(outcomes, (Applied, Parked) | (Parked, Applied));
    }
}

#[tokio::test]
async fn an_entity_that_an_earlier_release_gave_a_counter_and_a_date_continues() {
    let database = new_database().await;
    let deliver = async |at| apply::<latest>(&database.pool, &event("a", at)).await.unwrap();
    assert_eq!(deliver("5").await, Applied);
    let date = latest::VERSIONS.unwrap().read(&event("a", TIMES[1][DATE])).unwrap();
    let reached = [(date.entity, date.number)].into();
    let mut connection = database.pool.acquire().await.unwrap();
    let (consumer, rule) = (handstamp_inbox::db::ConsumerId(1), latest::VERSIONS.unwrap().versions);
    handstamp_inbox::waiting::versions::raise::<Store>(&mut connection, consumer, rule, reached)
        .await
        .unwrap();
    drop(connection);
    assert_eq!((deliver(TIMES[0][DATE]).await, deliver(TIMES[2][DATE]).await), (Stale, Applied));
}

#[tokio::test]
async fn an_lsn_is_never_read_as_a_time() {
    let database = new_database().await;
    for (lsn, outcome) in [("1700000000", Applied), ("1600000000000", Applied), ("1750000000", Stale)] {
        assert_eq!(apply::<logged>(&database.pool, &event("a", lsn)).await.unwrap(), outcome);
    }
}

#[tokio::test]
async fn a_fractional_time_may_fall_on_a_whole_second() {
    let database = new_database().await;
    for (entity, times) in [
        ("a", ["1799063999.999", "1799064000", "1799064000.001", "1799064001"]),
        ("b", ["1799064000", "1799064000.001", "1799064000.5", "1799064002"]),
    ] {
        let deliver = async |at| apply::<latest>(&database.pool, &event(entity, at)).await.unwrap();
        for time in times {
            assert_eq!(deliver(time).await, Applied, "{entity} {time}");
        }
        assert_eq!((deliver("1799064000.7").await, deliver("1799063999").await), (Stale, Stale));
    }
}
