//! Deploys that remove an option while work that depends on it is pending.

use std::time::Duration;

use handstamp::{BoxError, Effects, WorkerError, idempotent, retry_after};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::{Running, eventually};
use sqlx::PgConnection;

use crate::credit::credit;
use crate::fixture::{SOON, WorkerFixture, event};

#[idempotent(consumer = "credits", key = header("event_id"), effect = lease("60 seconds"), on_unknown = park, attempts = 1, retry_for = off, breaker = off)]
#[expect(clippy::unused_async, reason = "handlers are async")]
async fn unanswered(_: &mut Effects) -> Result<(), BoxError> {
    Err(anyhow::anyhow!("timeout").into())
}

#[idempotent(consumer = "credits", key = header("event_id"), mode = stored)]
#[expect(clippy::unused_async, reason = "handlers are async")]
async fn postponed(_: &mut PgConnection) -> Result<(), BoxError> {
    Err(retry_after(Duration::from_hours(1), "later").into())
}

#[tokio::test]
async fn removing_effect_is_refused_while_a_call_is_unanswered() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce(event("evt-1")).await;
    let mut worker = Running::start(fixture.worker().consume::<unanswered>(fixture.topic.name()));
    worker.until_done(1).await;
    worker.stop().await.unwrap();
    assert_eq!(fixture.dead_letters().await[0].reason, "unknown");

    let start = || Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    let error = start().ended().await.unwrap_err();
    assert!(
        matches!(&error, WorkerError::Configuration(text) if text.contains("`effect = lease")),
        "{error}"
    );
    replays::drop_letters(fixture.database.pool(), &Selection::default()).await.unwrap();
    let mut worker = start();
    worker.until_committed(0, 1).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn stored_messages_are_applied_first_after_stored_mode_is_removed() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all(["evt-1", "evt-2"].map(|id| event(id).key("account"))).await;
    let mut worker = Running::start(fixture.worker().consume::<postponed>(fixture.topic.name()));
    worker.until_done(2).await;
    worker.stop().await.unwrap();
    let due_soon = "UPDATE handstamp.dead_letters SET replay_at = now() + interval '5 s'";
    sqlx::query(due_soon).execute(fixture.database.pool()).await.unwrap();

    fixture.topic.produce(event("evt-3").key("account")).await;
    let worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    eventually(SOON, async || {
        anyhow::ensure!(fixture.effects().await.len() == 3, "not all applied");
        Ok(())
    })
    .await;
    worker.stop().await.unwrap();
    assert_eq!(fixture.effects().await, ["evt-1", "evt-2", "evt-3"]);
}
