//! A service that the handler needs is down for at least 20 seconds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::ensure;
use handstamp::{BoxError, EventId, Handler, Problem, State, idempotent};
use handstamp_tests::{Running, eventually, reached};
use sqlx::PgConnection;

use crate::credit::write_effect;
use crate::fixture::{SOON, WorkerFixture, event_id, events};

#[derive(Debug, Default)]
struct Outage {
    first_call: OnceLock<Instant>,
    /// The outage lasts until the test has seen the open breaker.
    is_reported: AtomicBool,
}

type Service = Arc<Outage>;

#[idempotent(consumer = "dependent", key = header("event_id"))]
async fn dependent(
    EventId(event): EventId,
    State(service): State<Service>,
    conn: &mut PgConnection,
) -> Result<(), BoxError> {
    if service.first_call.get_or_init(Instant::now).elapsed() < Duration::from_secs(20)
        || !service.is_reported.load(Ordering::Relaxed)
    {
        return Err("503 Service Unavailable".into());
    }
    Ok(write_effect(conn, &event, 1).await?)
}

#[idempotent(consumer = "dependent", key = header("event_id"), mode = stored, workers = 1)]
async fn stored(event: EventId, service: State<Service>, conn: &mut PgConnection) -> Result<(), BoxError> {
    dependent(event, service, conn).await
}

/// Returns how many messages were parked on the way.
async fn recovers<H: Handler<Arguments = (EventId, (State<Service>, ())), Access = PgConnection>>() -> usize {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all(events(240)).await;
    let service = Service::default();
    let builder = fixture.worker().state(Arc::clone(&service)).consume::<H>(fixture.topic.name());
    let (health, worker) = (builder.health(), Running::start(builder));
    eventually(SOON, async || {
        ensure!(health.report().problems == [Problem::CircuitOpen { consumer: "dependent" }], "{health:?}");
        Ok(())
    })
    .await;
    service.is_reported.store(true, Ordering::Relaxed);
    eventually(3 * SOON, async || {
        reached(fixture.effects().await.len(), 240)?;
        ensure!(health.is_ready(), "{health:?}");
        Ok(())
    })
    .await;
    worker.stop().await.expect("a clean stop");
    let (mut effects, mut expected) = (fixture.effects().await, (0..240).map(event_id).collect::<Vec<_>>());
    effects.sort();
    expected.sort();
    assert_eq!(effects, expected);
    fixture.dead_letters().await.len()
}

#[tokio::test]
async fn one_partition_replays_the_message_a_second_that_an_outage_parked() {
    let started = Instant::now();
    let parked = recovers::<dependent>().await as u64;
    assert!((5..=5 + started.elapsed().as_secs()).contains(&parked), "{parked}");
}

#[tokio::test]
async fn stored_messages_pause_and_resume() {
    assert_eq!(recovers::<stored>().await, 0);
}

#[idempotent(consumer = "constrained", key = header("event_id"))]
async fn constrained(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &event, 1).await
}

#[tokio::test]
async fn constraint_violations_in_a_row_do_not_open_the_breaker() {
    let fixture = WorkerFixture::new(1).await;
    let constraint = "ALTER TABLE effects ADD CHECK (event !~ '^evt-[0-4]$')";
    sqlx::query(constraint).execute(fixture.database.pool()).await.unwrap();
    fixture.topic.produce_all(events(25)).await;
    let builder = fixture.worker().consume::<constrained>(fixture.topic.name());
    let (health, _worker) = (builder.health(), Running::start(builder));
    eventually(SOON, async || {
        let problems = health.report().problems;
        assert!(!problems.contains(&Problem::CircuitOpen { consumer: "constrained" }));
        reached(fixture.effects().await.len(), 20).map_err(|error| error.context(format!("{problems:?}")))
    })
    .await;
}
