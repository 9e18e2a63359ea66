//! An event gets its place in the outbox after its handler's statements have locked the entity.

use handstamp::{Effects, Outbox, Record, apply, idempotent};
use sqlx::Executor as _;

use super::faults::{blocked, holding};
use super::{execute, new_database};
use crate::messages::message;

const CHANGE: &str = "UPDATE parent SET id = id + 1";

#[idempotent(consumer = "recorded", key = header("event_id"))]
fn recorded(fx: &mut Effects) -> sqlx::Result<()> {
    fx.execute(CHANGE, ());
    fx.publish(Record::to("accounts").key("a").payload("second"));
    Ok(())
}

#[idempotent(consumer = "leased", key = header("event_id"), effect = lease("30 seconds"), on_unknown = retry)]
async fn leased(fx: &mut Effects) -> sqlx::Result<()> {
    tokio::task::yield_now().await;
    recorded(fx)
}

#[tokio::test]
async fn recorded_events_follow_the_order_of_changes() {
    for is_leased in [false, true] {
        let database = new_database().await;
        execute(&database, "INSERT INTO parent VALUES (0)").await;
        let mut endpoint = holding(&database, CHANGE).await;
        let event = message("a");
        let handler = async {
            loop {
                let applied = if is_leased {
                    apply::<leased>(&database.pool, &event).await
                } else {
                    apply::<recorded>(&database.pool, &event).await
                };
                match applied {
                    Ok(_) => break,
                    Err(failure) => assert!(failure.to_string().contains("lock"), "{failure}"),
                }
            }
        };
        let request = async {
            blocked(&database).await;
            Outbox::without_relay()
                .publish(&mut endpoint, Record::to("accounts").key("a").payload("first"))
                .await
                .unwrap();
            endpoint.execute("COMMIT").await.unwrap();
        };
        tokio::join!(handler, request);
        let events: Vec<String> =
            sqlx::query_scalar("SELECT convert_from(payload, 'UTF8') FROM handstamp.outbox ORDER BY id")
                .fetch_all(&database.pool)
                .await
                .unwrap();
        assert_eq!(events, ["first", "second"], "leased: {is_leased}");
    }
}
