//! The `around` hook.

use handstamp::testing::{parked, torture};
use handstamp::{BoxError, Disposition, EventId, Message, Next, apply, idempotent, reject};
use handstamp_inbox::apply::Consumer;

use super::{Connection, Store, effects, keys, new_database};
use crate::messages::{Assigned, message, message_at};

async fn write(connection: &mut Connection, event: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effect (event) VALUES ($1)").bind(event).execute(connection).await.map(drop)
}

async fn audit(message: &Message, mut next: Next<'_, Store>) -> Result<(), BoxError> {
    let key = next.key().unwrap().to_string();
    assert_eq!(message.headers().get_all("event_id").next(), Some(Some(key.as_bytes())));
    write(next.connection(), &format!("<{key}")).await?;
    match &*key {
        "forbidden" => return Err(reject("not this tenant").into()),
        "forgotten" => return Ok(()),
        "twice" => next.run().await?,
        _ => {}
    }
    if let Err(failure) = next.run().await {
        assert_eq!(failure.get_ref().is::<std::fmt::Error>(), key == "failing");
    }
    Ok(write(next.connection(), ">").await?)
}

#[idempotent(consumer = "audited", key = header("event_id"), around = audit)]
async fn audited(EventId(id): EventId, connection: &mut Connection) -> Result<(), BoxError> {
    write(connection, &id).await?;
    assert_ne!(id, "panicking");
    if id == "failing" { Err(std::fmt::Error.into()) } else { Ok(()) }
}

#[tokio::test]
async fn a_hook_wraps_each_call_of_a_batch_and_no_duplicate() {
    let (database, consumer) = (new_database().await, Consumer::of::<audited>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let batch = [message_at("a", 0), message_at("a", 1), message_at("twice", 2)];
    assigned.run_batch(&consumer, batch, 3).await.unwrap();
    assert_eq!(effects(&database).await, ["<a", "a", ">", "<twice", "twice", ">"]);
}

#[tokio::test]
async fn a_hook_can_reject_a_message_but_not_fake_its_success() {
    let database = new_database().await;
    for (event, error) in
        [("failing", "formatting"), ("panicking", "panicked"), ("forgotten", "did not await")]
    {
        let failure = apply::<audited>(&database.pool, &message(event)).await.unwrap_err();
        assert!(failure.to_string().contains(error), "{failure}");
    }
    assert_eq!(apply::<audited>(&database.pool, &message("forbidden")).await.unwrap(), Disposition::Parked);
    assert_eq!(parked(&database.pool).await.unwrap()[0].error, "not this tenant");
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

#[tokio::test]
async fn torture_runs_the_hook() {
    let database = new_database().await;
    torture::<audited>(&database.pool, &[message("a"), message("b")], async || effects(&database).await)
        .await
        .unwrap();
    assert_eq!(effects(&database).await, ["<a", "a", ">", "<b", "b", ">"]);
}
