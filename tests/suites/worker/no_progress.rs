//! A message that keeps failing blocks later ones, so the worker is not ready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use handstamp::testing::MemoryQueue;
use handstamp::{BoxError, Message, Problem, State, WorkerBuilder, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{Running, eventually};
use sqlx::{PgConnection, Postgres};

use crate::fixture::{SOON, WorkerFixture, event};

type IsFixed = Arc<AtomicBool>;

#[idempotent(consumer = "blocking", key = header("event_id"), on_failure = block)]
async fn blocking(State(is_fixed): State<IsFixed>, conn: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(conn).await?;
    if is_fixed.load(Ordering::Relaxed) { Ok(()) } else { Err("no such account".into()) }
}

async fn is_unready_until_fixed(builder: WorkerBuilder<Postgres, IsFixed>, is_fixed: &IsFixed) {
    let (health, second) = (builder.health(), Duration::from_secs(1));
    let _worker = Running::with_intervals(
        builder,
        Intervals { inspect: second / 4, retrying: second, ..Intervals::default() },
    );
    eventually(SOON, async || {
        let problems = health.report().problems;
        ensure!(
            matches!(&problems[..], [Problem::NoProgress { error, .. }] if error == "no such account"),
            "{problems:?}"
        );
        Ok(())
    })
    .await;
    is_fixed.store(true, Ordering::Relaxed);
    eventually(SOON, async || {
        ensure!(health.is_ready(), "{health:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_blocked_partition_is_a_problem() {
    let (fixture, is_fixed) = (WorkerFixture::new(1).await, IsFixed::default());
    fixture.topic.produce(event("bad")).await;
    let builder = fixture.worker().state(Arc::clone(&is_fixed)).consume::<blocking>(fixture.topic.name());
    is_unready_until_fixed(builder, &is_fixed).await;
}

#[tokio::test]
async fn a_blocked_queue_is_a_problem() {
    let (fixture, is_fixed, queue) =
        (WorkerFixture::new(1).await, IsFixed::default(), MemoryQueue::new("orders"));
    queue.publish(&Message::builder().header("event_id", "bad").build());
    let builder = fixture.worker().state(Arc::clone(&is_fixed)).consume_from::<blocking>(queue.source());
    is_unready_until_fixed(builder, &is_fixed).await;
}
