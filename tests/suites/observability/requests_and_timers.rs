//! The metrics of requests and timers, and the warning about overdue timers.

use anyhow::ensure;
use axum::handler::Handler as _;
use axum::http::Request;
use handstamp::{BoxError, Reply, Scope, Warning, endpoint, idempotent};
use handstamp_tests::Running;
use sqlx::PgConnection;

use crate::fixture::MetricsFixture;
use crate::once::run_once;

#[idempotent(consumer = "requested", key = idempotency_key, retention = "7 days")]
async fn order(connection: &mut PgConnection) -> Result<Reply, BoxError> {
    sqlx::query("SELECT 1").execute(connection).await?;
    Ok(Reply::new(201))
}

#[tokio::test]
async fn requests_are_counted_by_result() {
    run_once(requests).await;
}

#[tokio::test]
async fn an_overdue_timer_is_reported_until_it_fires() {
    run_once(timers).await;
}

pub async fn requests() {
    let fixture = MetricsFixture::new().await;
    for (body, result) in [("1", "applied"), ("1", "repeated"), ("2", "mismatch")] {
        let request = Request::post("/").header("Idempotency-Key", "a").body(body.into()).expect("a request");
        endpoint::<order>(&fixture.pool, |_| Some(Scope::new("ada"))).call(request, ()).await;
        let labels = [("consumer", "requested"), ("result", result)];
        fixture.until(&[("handstamp_requests_total", &labels, 1.0)]).await;
    }
}

pub async fn timers() {
    let fixture = MetricsFixture::new().await;
    // It cannot fire, because its consumer does not exist.
    let insert = "INSERT INTO handstamp.timers (id, due_ms, consumer, publisher, destination, topic, event_id, headers)
                  VALUES ('a', 1, 999, 0, 'nowhere', 'reminders', 'a', '')";
    fixture.execute(insert).await;
    let worker = fixture.worker();
    let health = worker.health();
    let running = Running::start(worker);
    let warns = |expected: bool| -> anyhow::Result<()> {
        let warnings = health.report().warnings;
        let is_overdue = warnings.iter().any(|warning| matches!(warning, Warning::TimersOverdue { .. }));
        ensure!(is_overdue == expected, "{warnings:?}");
        Ok(())
    };
    fixture.until_that(|_| warns(true)).await;
    fixture.until_some("handstamp_timers_overdue_seconds", &[]).await;

    fixture.execute("UPDATE handstamp.timers SET consumer = 0").await;
    fixture.until_some("handstamp_timers_fired_total", &[]).await;
    fixture.until_that(|_| warns(false)).await;
    running.stop().await.expect("a clean stop");
}
