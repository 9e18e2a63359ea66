//! A dead letter whose handler failed is retried from the database.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use handstamp::testing::MemoryQueue;
use handstamp::{BoxError, EventId, Handler, Message, State, idempotent};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_inbox::waiting::WaitingRow;
use handstamp_tests::{Running, eventually, reached};
use sqlx::PgConnection;

use crate::credit::write_effect;
use crate::fixture::{SOON, WorkerFixture, event};

type IsUp = Arc<AtomicBool>;

/// Events whose id begins with `call` need the service.
#[idempotent(consumer = "calls", key = header("event_id"))]
async fn calls(
    EventId(event): EventId,
    State(is_up): State<IsUp>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    if event.starts_with("call") && !is_up.load(Ordering::Relaxed) {
        return Err("503 Service Unavailable".into());
    }
    Ok(write_effect(conn, &event, 1).await?)
}

macro_rules! with_options {
    ($($name:ident: $($option:ident = $value:tt),*;)*) => {$(
        #[idempotent(consumer = "calls", key = header("event_id"), $($option = $value),*)]
        async fn $name(event: EventId, is_up: State<IsUp>, conn: &mut PgConnection) -> Result<(), BoxError> {
            calls(event, is_up, conn).await
        }
    )*};
}

with_options! {
    by_key: order = key;
    stored: mode = stored;
    counted: attempts = 2, retry_for = off, breaker = off;
    disabled: retry_for = off;
    briefly: attempts = 1, breaker = off, retry_for = "3 seconds";
}

trait Calls: Handler<Arguments = (EventId, (State<IsUp>, ())), Access = PgConnection> {}
impl<H: Handler<Arguments = (EventId, (State<IsUp>, ())), Access = PgConnection>> Calls for H {}

/// Starts a worker while the service is down, on two events with one message key.
async fn outage<H: Calls>() -> (WorkerFixture, IsUp, Running) {
    let (fixture, is_up) = (WorkerFixture::new(1).await, IsUp::default());
    fixture.topic.produce_all(["call", "later"].map(|id| event(id).key("account"))).await;
    let worker = start::<H>(&fixture, &is_up);
    (fixture, is_up, worker)
}

fn start<H: Calls>(fixture: &WorkerFixture, is_up: &IsUp) -> Running {
    Running::start(fixture.worker().state(Arc::clone(is_up)).consume::<H>(fixture.topic.name()))
}

async fn failed_dead_letter(fixture: &WorkerFixture, condition: impl Fn(&WaitingRow) -> bool) -> WaitingRow {
    eventually(SOON, async || {
        let letters = fixture.dead_letters().await;
        let found = letters.iter().find(|letter| letter.reason == "failed" && condition(letter));
        found.cloned().ok_or_else(|| anyhow::anyhow!("{letters:?}"))
    })
    .await
}

async fn until_applied(fixture: &WorkerFixture, expected: &[&str]) {
    eventually(SOON, async || {
        let (effects, letters) = (fixture.effects().await, fixture.dead_letters().await);
        ensure!(
            effects == expected && letters.iter().all(|letter| letter.closed_at.is_some()),
            "{effects:?} {letters:?}"
        );
        Ok(())
    })
    .await;
}

async fn recovers_after_a_restart<H: Calls>() {
    let (fixture, is_up, worker) = outage::<H>().await;
    failed_dead_letter(&fixture, |letter| letter.replays > 0 && letter.retry_at().is_some()).await;
    worker.stop().await.expect("a clean stop");
    is_up.store(true, Ordering::Relaxed);
    let _worker = start::<H>(&fixture, &is_up);
    until_applied(&fixture, &["call", "later"]).await;
}

#[tokio::test]
async fn a_retried_event_keeps_its_keys_order() {
    recovers_after_a_restart::<calls>().await;
    recovers_after_a_restart::<by_key>().await;
}

#[tokio::test]
async fn a_stored_message_is_retried_in_order() {
    recovers_after_a_restart::<stored>().await;
}

#[tokio::test]
async fn a_queue_whose_every_key_is_blocked_recovers_without_a_new_key() {
    let (fixture, is_up, queue) = (WorkerFixture::new(1).await, IsUp::default(), MemoryQueue::new("orders"));
    for id in ["call", "later"] {
        queue.publish(&Message::builder().header("event_id", id).key("account").build());
    }
    let _worker =
        Running::start(fixture.worker().state(Arc::clone(&is_up)).consume_from::<by_key>(queue.source()));
    failed_dead_letter(&fixture, |_| queue.is_empty()).await;
    is_up.store(true, Ordering::Relaxed);
    until_applied(&fixture, &["call", "later"]).await;
}

#[tokio::test]
async fn explicit_attempts_and_off_are_final() {
    for (fixture, _, _worker) in [outage::<counted>().await, outage::<disabled>().await] {
        let letter = failed_dead_letter(&fixture, |_| true).await;
        assert!(letter.needs_operator() && letter.replays == 0, "{letter:?}");
    }
}

#[tokio::test]
async fn after_the_schedule_a_dead_letter_needs_an_operator_or_a_resend() {
    let (fixture, is_up, _worker) = outage::<briefly>().await;
    assert!(failed_dead_letter(&fixture, WaitingRow::needs_operator).await.replays > 0);
    is_up.store(true, Ordering::Relaxed);
    fixture.topic.produce(event("call").key("account")).await;
    until_applied(&fixture, &["call", "later"]).await;
}

#[tokio::test]
async fn a_replay_that_fails_is_reported_and_a_cancel_ends_the_retries() {
    let (fixture, _, _worker) = outage::<calls>().await;
    let (id, pool) = (failed_dead_letter(&fixture, |_| true).await.id, fixture.database.pool());
    let selection = Selection { letters: vec![id], ..Selection::default() };
    replays::request(pool, &selection).await.unwrap();
    eventually(SOON, async || {
        ensure!(replays::progress(pool, &[id]).await?.failed == 1);
        Ok(())
    })
    .await;
    failed_dead_letter(&fixture, |letter| letter.retry_at().is_some()).await;
    assert_eq!(replays::cancel(pool, &selection).await.unwrap()[0], id);
    assert!(failed_dead_letter(&fixture, |_| true).await.needs_operator());
}

#[tokio::test]
async fn one_success_after_a_long_outage_brings_the_other_retries_forward() {
    let (fixture, is_up, worker) = outage::<calls>().await;
    fixture.topic.produce(event("call-too")).await;
    failed_dead_letter(&fixture, |letter| letter.offset == Some(2) && letter.replays > 0).await;
    worker.stop().await.unwrap();
    let hours_later =
        "UPDATE handstamp.dead_letters SET retrying_since = now() - interval '4 hours', taken = 0,
                           replay_at = now() + \"offset\" * interval '30 minutes'
         WHERE reason = 'failed'";
    sqlx::query(hours_later).execute(fixture.database.pool()).await.unwrap();
    is_up.store(true, Ordering::Relaxed);
    let _worker = start::<calls>(&fixture, &is_up);
    eventually(SOON, async || reached(fixture.effects().await.len(), 3)).await;
    assert_eq!(fixture.effects().await[0], "call");
}

#[tokio::test]
async fn retries_that_ended_before_retry_for_are_resumed() {
    let (fixture, is_up, worker) = outage::<calls>().await;
    failed_dead_letter(&fixture, |letter| letter.retry_at().is_some()).await;
    eventually(SOON, async || reached(fixture.dead_letters().await.len(), 2)).await;
    worker.stop().await.expect("a clean stop");
    let failed = "UPDATE handstamp.dead_letters SET replay_at = NULL, replays = 1, replay_error = '503'
                  WHERE reason = 'failed'";
    sqlx::query(failed).execute(fixture.database.pool()).await.unwrap();
    is_up.store(true, Ordering::Relaxed);
    let _worker = start::<calls>(&fixture, &is_up);
    until_applied(&fixture, &["call", "later"]).await;
}
