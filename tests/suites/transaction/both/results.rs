//! Handler results are retained as long as their keys, for callers that resubmit a message.

use std::sync::Arc;

use handstamp::{
    BoxError, Disposition, EventId, FailureKind, Inbox, Message, apply, idempotent, stored_result,
};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::retention::lookup::{NamedKey, forget};
use handstamp_inbox::retention::{SweepLease, declare};

use super::passes::week;
use super::{Store, execute, keys, new_database};
use crate::database::Database;
use crate::messages::message;

#[idempotent(consumer = "says", key = header("event_id"))]
async fn says(EventId(id): EventId, inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    if id != "silent" {
        inbox.store_result(&("first", inbox.attempt())).await?;
        inbox.store_result(&(&id, inbox.attempt())).await?;
    }
    if id == "fails" { Err("no".into()) } else { Ok(()) }
}

#[idempotent(consumer = "says-of-many", key = header("event_id"))]
async fn says_of_many(ids: Vec<EventId>, inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    Ok(inbox.store_result(&ids.len()).await?)
}

async fn printed(database: &Database<Store>, event: &str) -> Option<(String, u32)> {
    stored_result::<says, _>(&database.pool, &message(event)).await.unwrap()
}

#[tokio::test]
async fn a_resubmitted_message_returns_the_stored_result() {
    let database = new_database().await;
    assert_eq!(printed(&database, "a").await, None, "nobody has run yet");
    for _ in 0..2 {
        apply::<says>(&database.pool, &message("a")).await.unwrap();
        assert_eq!(printed(&database, "a").await, Some(("a".to_owned(), 1)));
    }
    apply::<says>(&database.pool, &message("silent")).await.unwrap();
    apply::<says>(&database.pool, &message("fails")).await.unwrap_err();
    assert_eq!((printed(&database, "silent").await, printed(&database, "fails").await), (None, None));
    let other_payload = Message::builder().header("event_id", "a").payload("another event's").build();
    assert_eq!(apply::<says>(&database.pool, &other_payload).await.unwrap(), Disposition::Parked);
    let anothers = stored_result::<says, (String, u32)>(&database.pool, &other_payload).await.unwrap();
    assert_eq!(anothers, None, "what was said about one event is not told about another");
    let other_type = stored_result::<says, u32>(&database.pool, &message("a")).await.unwrap_err();
    assert_eq!(other_type.kind(), FailureKind::Decode, "{other_type}");
    let no_key = stored_result::<says, u32>(&database.pool, &Message::builder().build()).await.unwrap_err();
    assert_eq!(no_key.kind(), FailureKind::Key, "{no_key}");
}

#[idempotent(consumer = "says-and-forgets", key = header("event_id"), mode = upsert("it only says something"))]
async fn says_and_forgets(inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    Ok(inbox.store_result(&1).await?)
}

#[tokio::test]
async fn a_result_belongs_to_one_retained_key() {
    let database = new_database().await;
    let refused = apply::<says_of_many>(&database.pool, &message("a")).await.unwrap_err();
    assert!(refused.to_string().contains("takes a batch of messages"), "{refused}");
    let refused = apply::<says_and_forgets>(&database.pool, &message("a")).await.unwrap_err();
    assert!(refused.to_string().contains("`mode = upsert`"), "{refused}");
    assert_eq!(keys(&database).await, 0);
}

#[tokio::test]
async fn a_result_is_pruned_with_its_key() {
    const DAYS: i32 = 8 * 86_400;
    let database = new_database().await;
    apply::<says>(&database.pool, &message("old")).await.unwrap();
    for table in ["inbox", "results"] {
        execute(&database, &format!("UPDATE {{{table}}} SET at = at - {DAYS}")).await;
    }
    for event in ["young", "named"] {
        apply::<says>(&database.pool, &message(event)).await.unwrap();
    }
    let consumer = ConsumerId(1);
    declare(&database.pool, consumer, Some(week())).await.unwrap();
    let sweep_lease =
        SweepLease::take(&database.pool, consumer, &Arc::from("a"), false).await.unwrap().unwrap();
    let pass = sweep_lease.begin(None, None).await.unwrap().expect("there is a window");
    assert_eq!(pass.finish(false).await.unwrap().expect("it is our turn").deleted, 1);
    let named = NamedKey { stored: b"\x02named", name: "named", hex: "" };
    forget(&database.pool, "says", named, "a test").await.unwrap();
    assert_eq!((printed(&database, "old").await, printed(&database, "named").await), (None, None));
    assert!(printed(&database, "young").await.is_some());
}
