//! A handler that drops a pending `begin()`, which makes sqlx roll back the inbox transaction.

use std::pin::pin;
use std::task::{Context, Waker};

use handstamp::{BoxError, EventId, FailureKind, apply, idempotent};
use sqlx::Connection as _;

use super::both::handlers::record;
use super::{Connection, effects, new_database};
use crate::messages::{kind, message};

#[idempotent(consumer = "carries-on", key = header("event_id"))]
async fn carries_on(EventId(event): EventId, conn: &mut Connection) -> Result<(), BoxError> {
    // The server occasionally answers within one poll.
    while pin!(conn.begin()).poll(&mut Context::from_waker(Waker::noop())).is_ready() {}
    let mut own = conn.begin().await?;
    record(&event, &mut own).await?;
    own.commit().await?;
    drop(conn.begin().await?);
    Err("the last item failed".into())
}

#[tokio::test]
async fn a_handler_that_commits_afterwards_is_not_retried() {
    let database = new_database().await;
    let ended = apply::<carries_on>(&database.pool, &message("evt-1")).await;
    assert_eq!(kind(ended), FailureKind::TransactionEnded);
    assert_eq!(effects(&database).await, ["evt-1"]);
}
