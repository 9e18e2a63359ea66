//! A broker's postponed message waits in its place, and uses no attempt.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use handstamp::testing::MemoryQueue;
use handstamp::{BoxError, EventId, Message, State, WorkerBuilder, idempotent, postpone};
use handstamp_tests::{Running, eventually};
use sqlx::{PgConnection, Postgres};

use crate::credit::write_effect;
use crate::fixture::{SOON, WorkerFixture, event};

const DELAY: Duration = Duration::from_secs(1);
const EVENTS: [&str; 3] = ["before", "pending", "after"];

type Calls = Arc<Mutex<Vec<Instant>>>;

#[idempotent(consumer = "polls", key = header("event_id"), order = key, attempts = 1, retry_for = off, breaker = off)]
async fn polls(
    EventId(id): EventId,
    State(calls): State<Calls>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    write_effect(conn, &id, 1).await?;
    if id == "pending" {
        let mut calls = calls.lock().expect("no call panics");
        calls.push(Instant::now());
        // A batch's first call is repeated alone at once.
        if calls.len() <= 2 {
            return Err(postpone(DELAY).into());
        }
    }
    Ok(())
}

#[idempotent(consumer = "polls", key = header("event_id"), mode = stored, attempts = 1, retry_for = off, breaker = off)]
async fn stored(id: EventId, calls: State<Calls>, conn: &mut PgConnection) -> Result<(), BoxError> {
    polls(id, calls, conn).await
}

type Builder = WorkerBuilder<Postgres, Calls>;

async fn assert_waits(consume: impl FnOnce(Builder, &str) -> Builder) {
    let (fixture, calls) = (WorkerFixture::new(1).await, Calls::default());
    fixture.topic.produce_all(EVENTS.map(|id| event(id).key("account"))).await;
    let worker = Running::start(consume(fixture.worker().state(Arc::clone(&calls)), fixture.topic.name()));
    eventually(SOON, async || {
        let effects = fixture.effects().await;
        anyhow::ensure!(effects == EVENTS, "{effects:?}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
    assert!(fixture.dead_letters().await.is_empty());
    let calls = calls.lock().expect("no call panics");
    assert!(calls[2].duration_since(calls[1]) >= DELAY * 9 / 10, "{calls:?}");
}

#[tokio::test]
async fn a_kafka_record_waits() {
    assert_waits(|worker, topic| worker.consume::<polls>(topic)).await;
}

#[tokio::test]
async fn a_stored_record_waits() {
    assert_waits(|worker, topic| worker.consume::<stored>(topic)).await;
}

#[tokio::test]
async fn a_queues_message_waits() {
    let queue = MemoryQueue::new("events");
    for id in EVENTS {
        queue.publish(&Message::builder().header("event_id", id).key("account").payload("{}").build());
    }
    assert_waits(|worker, _| worker.consume_from::<polls>(queue.source())).await;
}
