//! Many events in one call.

use handstamp::testing::published;
use handstamp::{BoxError, Inbox, Message, Record, SeaOrmConnection, apply, idempotent};
use sea_orm::{DatabaseConnection, TransactionTrait as _};

use super::timers::OUTBOX;
use super::{Store, execute, new_database};
use crate::database::Database;

fn records() -> [Record; 7] {
    [
        Record::to("é'").key([0_u8, 255]).payload([0_u8]).header("a", [0_u8]),
        Record::to("orders").via("queue").payload("no key"),
        Record::to("orders"),
        Record::to("orders").key("").payload(""),
        Record::to("orders").via("queue").key("tombstone"),
        Record::to("orders").payload("no key").event_id("é\"{"),
        Record::to("orders").header("tenant", "own"),
    ]
}

/// Empties the outbox, and describes its events in their order.
async fn take(database: &Database<Store>) -> Vec<String> {
    let mut events = published(&database.pool).await.unwrap();
    execute(database, "DELETE FROM {outbox}; DELETE FROM {sink_outbox}").await;
    events.sort_by_key(|event| event.destination.clone());
    let described = events.iter().map(|event| {
        let (message, headers) = (&event.message, event.message.headers());
        let contents = (message.key(), message.payload(), headers.as_encoded());
        format!("{} {} {contents:?}", event.destination, event.topic)
    });
    described.collect()
}

#[idempotent(consumer = "announcements", key = header("event_id"), forward = ["tenant"])]
async fn singly(inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    for record in records() {
        inbox.publish(record).await?;
    }
    Ok(inbox.publish(Record::to("last")).await.map(drop)?)
}

#[idempotent(consumer = "announcements", key = header("event_id"), forward = ["tenant"])]
async fn together(db: &SeaOrmConnection<'_, Store>) -> Result<(), BoxError> {
    let invalid = db.publish_all([Record::to("valid"), Record::to("invalid").event_id("")]).await;
    assert!(invalid.is_err() && db.publish_all([]).await?.is_empty());
    db.publish_all(records()).await?;
    Ok(db.publish(Record::to("last")).await.map(drop)?)
}

#[tokio::test]
async fn events_published_together_equal_those_published_singly() {
    let (one, other) = (new_database().await, new_database().await);
    let message = Message::builder().header("event_id", "a").header("tenant", "7").payload(b"{}").build();
    apply::<singly>(&one.pool, &message).await.unwrap();
    apply::<together>(&other.pool, &message).await.unwrap();
    let expected = take(&one).await;
    assert_eq!(expected.len(), 8);
    assert_eq!(take(&other).await, expected);
}

#[tokio::test]
async fn a_keys_events_keep_their_order_across_statements() {
    let database = new_database().await;
    let mut transaction = DatabaseConnection::from(database.pool.clone()).begin().await.unwrap();
    let ids = OUTBOX.publish_all(&mut transaction, vec![Record::to("orders").key("a"); 1_002]).await.unwrap();
    transaction.commit().await.unwrap();
    let events = published(&database.pool).await.unwrap();
    assert_eq!((ids.len(), events.len()), (1_002, 1_002));
    for (event, id) in events.iter().zip(&ids) {
        assert!(event.message.headers().get_all("event_id").eq([Some(id.as_bytes())]), "{id}");
    }
}
