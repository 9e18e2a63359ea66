//! Published events commit atomically with the handler's other effects.

use handstamp::{BoxError, Disposition, EventId, Inbox, Message, Record, apply, idempotent};
use handstamp_inbox::outbox::admin::{OutboxChange, OutboxFilter};
use handstamp_inbox::outbox::{self, Depth, LockedEvents, RefusedEvent, Round};

use super::{Store, new_database};
use crate::messages::message;
use handstamp_inbox::outbox::depth;

#[idempotent(consumer = "publishes", key = header("event_id"))]
async fn publishes(EventId(id): EventId, inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    let first = inbox.publish(Record::to("invoices").payload("{}")).await?;
    let second = inbox.publish(Record::to("invoices").payload("{}")).await?;
    let given = inbox.publish(Record::to("invoices").event_id("mine").payload("{}")).await?;
    assert_ne!(first, second);
    assert_eq!(given, "mine");
    match &*id {
        "fails" => Err("no".into()),
        "empty" => Ok(inbox.publish(Record::to("invoices").event_id("")).await.map(drop)?),
        _ => Ok(()),
    }
}

#[tokio::test]
async fn published_events_commit_with_the_message() {
    let database = new_database().await;
    assert!(apply::<publishes>(&database.pool, &message("fails")).await.is_err());
    assert_eq!(depth(&database.pool).await.unwrap(), Depth::default());
    for disposition in [Disposition::Applied, Disposition::Duplicate] {
        assert_eq!(apply::<publishes>(&database.pool, &message("a")).await.unwrap(), disposition);
    }
    let Depth { events, oldest, .. } = depth(&database.pool).await.unwrap();
    assert!(events == 3 && oldest.is_some_and(|time| time > 1_700_000_000), "{events} {oldest:?}");
}

#[tokio::test]
async fn an_invalid_event_is_refused_when_published() {
    let database = new_database().await;
    let empty = Message::builder().header("event_id", "empty").payload("{}").build();
    let error = apply::<publishes>(&database.pool, &empty).await.unwrap_err().to_string();
    assert!(error.contains("its id is empty"), "{error}");
    assert_eq!(depth(&database.pool).await.unwrap().events, 0);
}

#[idempotent(consumer = "keyed", key = header("event_id"))]
async fn keyed(inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    for (topic, key) in [("invoices", "a"), ("invoices", "a"), ("invoices", "b"), ("receipts", "a")] {
        inbox.publish(Record::to(topic).key(key).payload("{}")).await?;
    }
    Ok(())
}

/// Publishes four events and marks the first as refused.
async fn refuse_first(pool: &sqlx::Pool<Store>) {
    apply::<keyed>(pool, &message("a")).await.unwrap();
    let locked = LockedEvents::next(pool, "kafka", &Round::default()).await.unwrap().unwrap();
    let (shard, id) = (locked.events[0].shard, locked.events[0].id);
    locked
        .done(&[], &[RefusedEvent { shard, id, error: "too large".to_owned(), retry_in_seconds: 3_600 }])
        .await
        .unwrap();
}

#[tokio::test]
async fn a_refused_event_is_listed_as_blocking_only_its_topic_and_key() {
    let database = new_database().await;
    refuse_first(&database.pool).await;
    let entries = outbox::admin::list(&database.pool, &OutboxFilter::default(), 10).await.unwrap();
    let states: Vec<_> = entries.iter().map(|entry| (entry.state(), entry.blocked_by)).collect();
    assert_eq!(states, [("refused", None), ("blocked", Some(1)), ("queued", None), ("queued", None)]);
    let counts = outbox::admin::counts(&database.pool).await.unwrap()["keyed"];
    assert_eq!((counts.pending, counts.refused, counts.blocked), (4, 1, 1));
    assert_eq!(depth(&database.pool).await.unwrap().refused, 1);
    assert_eq!(counts.oldest, Some(entries[0].written_at));
}

#[tokio::test]
async fn a_retried_event_is_due_and_still_blocks_its_key() {
    let database = new_database().await;
    refuse_first(&database.pool).await;
    assert_eq!(outbox::admin::change(&database.pool, OutboxChange::Retry, &[1, 2]).await.unwrap(), [1]);
    let locked = LockedEvents::next(&database.pool, "kafka", &Round::default()).await.unwrap().unwrap();
    assert_eq!(locked.events.iter().map(|event| event.id).collect::<Vec<_>>(), [1, 3, 4]);
}

#[tokio::test]
async fn long_empty_and_missing_keys_pass_a_busy_key() {
    let database = new_database().await;
    // These bytes do not compress, and exceed an index row.
    let long: Vec<u8> = (0..4_000_u64).map(|n| (n.pow(5) % 65_521).to_le_bytes()[0]).collect();
    let record = || Record::to("invoices").via("billing");
    let others = [
        record().key(long.clone()),
        record().key([long, vec![0]].concat()),
        record().key(""),
        record(),
        record(),
    ];
    let mut transaction = database.pool.begin().await.unwrap();
    let mut ids = Vec::new();
    for record in (0..10).map(|_| record().key("busy")).chain(others) {
        ids.push(handstamp::Outbox::without_relay().publish(&mut *transaction, record).await.unwrap());
    }
    transaction.commit().await.unwrap();
    let round = Round { size: 10, key_share: 1, ..Round::default() };
    let mut locked = LockedEvents::next(&database.pool, "billing", &round).await.unwrap().unwrap();
    locked.events.sort_by_key(|event| event.id);
    ids.drain(1..10);
    assert_eq!(locked.events.iter().map(|event| event.event.event_id.clone()).collect::<Vec<_>>(), ids);
}

#[tokio::test]
async fn an_event_with_a_long_key_can_be_refused() {
    let database = new_database().await;
    // These bytes do not compress, and exceed an index row.
    let key: Vec<u8> = (0..6_400_u64).map(|n| (n.pow(5) % 65_521).to_le_bytes()[0]).collect();
    let mut transaction = database.pool.begin().await.unwrap();
    handstamp::Outbox::without_relay()
        .publish(&mut *transaction, Record::to("invoices").key(key))
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    refuse_first(&database.pool).await;
    let entries = outbox::admin::list(&database.pool, &OutboxFilter::default(), 10).await.unwrap();
    assert_eq!(entries[0].state(), "refused");
}
