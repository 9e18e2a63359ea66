//! A batch that outlasts its budget commits early and leaves its remaining messages to the next job.

use std::future::pending;

use handstamp::{Disposition, Message, Position, idempotent};
use handstamp_flow::Coordination;
use handstamp_inbox::apply::{Batch, Consumer, Origin};
use handstamp_inbox::transaction::Connections;

use super::{Connection, new_database};
use crate::messages::{Assigned, TOPIC};

/// Takes longer than a batch's budget, which is two fifths of `deadlock_timeout`.
#[idempotent(consumer = "slow", key = header("event_id"), retention = "7 days", event_time = json("/at"))]
async fn slow(conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SELECT pg_sleep_for(current_setting('deadlock_timeout')::interval / 2)")
        .execute(conn)
        .await
        .map(drop)
}

#[tokio::test]
async fn a_job_does_not_count_the_messages_that_it_postpones() {
    let (database, consumer) = (new_database().await, Consumer::of::<slow>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let messages = [0, 1, 2].map(|offset| {
        Message::builder()
            .header("event_id", format!("\"{offset}\""))
            .payload(r#"{"at": "not a date"}"#)
            .position(Position::new(TOPIC, 0, offset))
            .build()
    });
    let batch = Batch {
        coordination: Some(Coordination::Independent),
        origin: Origin::Log(vec![assigned.tracking(3)]),
        ..Batch::direct()
    };
    let connections = Connections::of(&database.pool);
    let done = consumer.run(&connections, &messages.each_ref(), &batch, Box::pin(pending())).await.unwrap();
    assert_eq!(done.dispositions, [Disposition::Applied]);
    assert_eq!((done.quoted, done.unusable.len()), (1, 1));
}
