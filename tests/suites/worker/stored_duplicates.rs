//! A producer resends an event whose stored message is still running.

use std::sync::Arc;

use anyhow::ensure;
use handstamp::{EventId, State, idempotent};
use handstamp_tests::{Running, eventually};
use sqlx::PgConnection;
use tokio::sync::Barrier;

use crate::credit::write_effect;
use crate::scene::{SOON, Scene, event, events};

/// The event `slow` meets the test at the barrier once when it starts, and once to finish.
#[idempotent(consumer = "reports", key = header("event_id"), mode = stored, workers = 2, timeout = "30 minutes")]
async fn report(
    EventId(event): EventId,
    State(barrier): State<Arc<Barrier>>,
    conn: &mut PgConnection,
) -> sqlx::Result<()> {
    if event == "slow" {
        barrier.wait().await;
        barrier.wait().await;
    }
    write_effect(conn, &event, 1).await
}

async fn holds_up_nothing(key_of_resend: &str) {
    let (scene, barrier) = (Scene::new(1).await, Arc::new(Barrier::new(2)));
    let builder = scene.worker().state(Arc::clone(&barrier)).consume::<report>(scene.topic.name());
    let (health, _worker) = (builder.health(), Running::start(builder));
    scene.topic.produce(event("slow").key("slow")).await;
    barrier.wait().await;
    scene.topic.produce_all([event("slow").key(key_of_resend)].into_iter().chain(events(160))).await;
    eventually(SOON, async || {
        ensure!(scene.effects().await.len() == 160 && health.is_ready(), "{health:?}");
        Ok(())
    })
    .await;
    barrier.wait().await;
    eventually(2 * SOON, async || {
        let waiting = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM handstamp.dead_letters");
        ensure!(waiting.fetch_one(scene.database.pool()).await? == 0);
        Ok(())
    })
    .await;
    assert_eq!(scene.effects().await.len(), 161);
}

#[tokio::test]
async fn a_resend_does_not_block_its_partition() {
    holds_up_nothing("slow").await;
}

#[tokio::test]
async fn a_resend_under_another_message_key_does_not_occupy_a_worker() {
    holds_up_nothing("another").await;
}
