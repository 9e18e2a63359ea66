//! The jobs of a handler with `mode = upsert`, whose keys may repeat.

use handstamp::testing::run_pending;
use handstamp::{Inbox, Json, Message, MessageBuilder, Position, Worker, apply, idempotent};

use super::timers::{job, note, prepared};
use super::{Store, effects};

#[idempotent(consumer = "prices", key = message_key, mode = upsert("the row is replaced whole"))]
async fn set_price(Json(price): Json<i32>, inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    inbox.submit(job(&price.to_string())).await.map(drop)
}

#[idempotent(consumer = "events", key = header("event_id"), mode = upsert("the row is replaced whole"))]
async fn by_event(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    inbox.submit(job("resent")).await.map(drop)
}

#[tokio::test]
async fn a_resent_event_with_its_own_id_gets_no_second_job() {
    let database = prepared().await;
    for _ in 0..2 {
        apply::<by_event>(&database.pool, &Message::builder().header("event_id", "a").build()).await.unwrap();
        run_pending(&Worker::builder(database.pool.clone()).consume_enqueued::<note>()).await.unwrap();
    }
    assert_eq!(effects(&database).await, ["resent"]);
}

/// Applies the prices in turn, each with a number that `mark` may put on its message. Returns the jobs that ran.
async fn jobs_of(changes: &[(i64, i32)], mark: fn(MessageBuilder, i64) -> MessageBuilder) -> Vec<String> {
    let database = prepared().await;
    for &(number, price) in changes {
        let message = mark(Message::builder().key("lamp").payload(price.to_string()), number).build();
        apply::<set_price>(&database.pool, &message).await.unwrap();
        run_pending(&Worker::builder(database.pool.clone()).consume_enqueued::<note>()).await.unwrap();
    }
    effects(&database).await
}

#[tokio::test]
async fn each_change_gets_its_job() {
    assert_eq!(jobs_of(&[(0, 10), (1, 12), (2, 10)], |message, _| message).await, ["10", "12", "10"]);
}

#[tokio::test]
async fn a_brokers_redelivery_gets_no_second_job() {
    let changes = [(0, 10), (1, 12), (1, 12), (2, 10)];
    assert_eq!(jobs_of(&changes, |message, id| message.id(&id.to_string())).await, ["10", "12", "10"]);
    let at = |message: MessageBuilder, offset| message.position(Position::new("prices", 0, offset));
    assert_eq!(jobs_of(&changes, at).await, ["10", "12", "10"]);
}
