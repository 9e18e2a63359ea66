//! Handlers that call an existing sqlx data layer.

use futures_util::FutureExt as _;
use handstamp::testing::torture;
use handstamp::{BoxError, Disposition, EventId, apply, idempotent, reject};
use sqlx::{Acquire, Transaction};

use super::{Connection, Store, effects, new_database};
use crate::messages::message;

async fn insert(transaction: &mut Transaction<'_, Store>, event: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effect (event) VALUES ($1)")
        .bind(event)
        .execute(&mut **transaction)
        .await
        .map(drop)
}

async fn insert_atomically(database: impl Acquire<'_, Database = Store>, event: &str) -> sqlx::Result<()> {
    let mut transaction = database.begin().await?;
    insert(&mut transaction, event).await?;
    transaction.commit().await
}

#[idempotent(consumer = "transactions", key = header("event_id"))]
async fn takes_transaction(
    EventId(id): EventId,
    transaction: &mut Transaction<'_, Store>,
) -> Result<(), BoxError> {
    insert(transaction, &id).await?;
    insert_atomically(transaction, "acquired").boxed().await?;
    if id == "bad" { Err(reject("no").into()) } else { Ok(()) }
}

#[idempotent(consumer = "connections", key = header("event_id"))]
async fn takes_connection(EventId(id): EventId, connection: &mut Connection) -> sqlx::Result<()> {
    insert_atomically(connection, &id).await
}

#[tokio::test]
async fn a_repository_writes_in_the_inbox_transaction() {
    let database = new_database().await;
    let (pool, look) = (&database.pool, async || effects(&database).await);
    torture::<takes_transaction>(pool, &[message("a"), message("b")], look).await.unwrap();
    torture::<takes_connection>(pool, &[message("c")], look).await.unwrap();
    assert_eq!(apply::<takes_transaction>(pool, &message("bad")).await.unwrap(), Disposition::Parked);
    assert_eq!(effects(&database).await, ["a", "acquired", "b", "acquired", "c"]);
}
