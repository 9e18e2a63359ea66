//! An error that quotes its payload cannot forge or flood log lines.

use handstamp::{BoxError, Notice, Text, idempotent};
use handstamp_inbox::dead_letters::{Selection, replays};
use handstamp_tests::{Logs, Record, Running};
use sqlx::PgConnection;

use crate::fixture::{SOON, WorkerFixture};

#[idempotent(consumer = "echo-parks", key = header("event_id"), attempts = 2, retry_for = off, breaker = off)]
async fn parks(Text(payload): Text, connection: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(connection).await?;
    Err(payload.into())
}

#[idempotent(consumer = "echo-stops", key = header("event_id"), attempts = 1, on_failure = stop)]
async fn stops(Text(payload): Text, connection: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(connection).await?;
    Err(payload.into())
}

async fn fixture() -> WorkerFixture {
    let fixture = WorkerFixture::new(1).await;
    let payload = format!("bad\r\nFORGED\u{202e}{}", "x".repeat(100_000));
    fixture.topic.produce(Record::new(payload).header("event_id", "a")).await;
    fixture
}

#[track_caller]
fn assert_safe(line: &str) {
    assert!(line.len() < 3_000, "{} bytes", line.len());
    assert!(line.contains(r"bad\r\nFORGED\u{202e}"), "{line:?}");
}

#[tokio::test]
async fn failures_dead_letters_and_replays_each_log_one_bounded_line() {
    let (fixture, logs) = (fixture().await, Logs::capture());
    let mut worker = Running::start(fixture.worker().consume::<parks>(fixture.topic.name()));
    worker.until_done(1).await;
    replays::request(fixture.database.pool(), &Selection::default()).await.expect("schedule the replay");
    worker.next(SOON, |notice| matches!(notice, Notice::Replayed { .. })).await;
    worker.stop().await.expect("stop the worker");
    let lines = logs.with("FORGED");
    assert!(lines.len() >= 3, "{lines:?}");
    for line in lines {
        assert_safe(&line);
    }
}

#[tokio::test]
async fn the_error_of_a_stopped_worker_is_one_bounded_line() {
    let fixture = fixture().await;
    let mut worker = Running::start(fixture.worker().consume::<stops>(fixture.topic.name()));
    assert_safe(&worker.ended().await.expect_err("the handler fails").to_string());
}
