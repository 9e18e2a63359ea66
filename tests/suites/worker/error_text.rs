//! Errors and dead letters are readable without the source code.

use anyhow::Context as _;
use handstamp::{EventId, KafkaConfigError, Message, WorkerError, apply, idempotent};
use handstamp_inbox::failure::Failure;
use handstamp_tests::{Logs, Record, Running};
use sqlx::PgConnection;

use crate::credit::write_effect;
use crate::fixture::WorkerFixture;

#[test]
fn main_prints_errors_as_messages() {
    let failure = Failure::environment("migrating", sqlx::Error::PoolClosed);
    let text = format!("migrating: {}", sqlx::Error::PoolClosed);
    assert_eq!(format!("{failure:?}"), text);
    let error = WorkerError::Database(failure.into());
    assert_eq!(format!("{error:?}"), format!("the database is not ready: {text}"));
    assert!(format!("{:?}", KafkaConfigError::NoBrokers).starts_with("KAFKA_BROKERS is not set"));
}

#[idempotent(consumer = "divides", key = header("event_id"))]
async fn divides(EventId(id): EventId, connection: &mut PgConnection) -> anyhow::Result<()> {
    sqlx::query("SELECT 1 / 0").execute(connection).await.context(id)?;
    Ok(())
}

#[tokio::test]
async fn database_errors_give_the_sqlstate_instead_of_a_source_line() {
    const CAUSE: &str = "error returned from database: division by zero (SQLSTATE 22012)";
    let fixture = WorkerFixture::new(1).await;
    let pool = fixture.database.pool();
    let error = sqlx::query("SELECT 1 / 0").execute(pool).await.expect_err("the query fails");
    assert_eq!(Failure::environment("dividing", error).to_string(), format!("dividing: {CAUSE}"));
    let message = Message::builder().header("event_id", "evt-1").payload("{}").build();
    let failure = apply::<divides>(pool, &message).await.expect_err("the handler fails");
    assert_eq!(format!("{failure:?}"), format!("evt-1: {CAUSE}"));
}

#[idempotent(consumer = "paths", key = (json("/source"), json("/id")))]
async fn paths(EventId(id): EventId, connection: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(connection, &id, 1).await
}

#[tokio::test]
async fn a_dead_letter_shows_the_parts_of_a_key_unescaped() {
    let fixture = WorkerFixture::new(1).await;
    for amount in [1, 2] {
        let payload = format!(r#"{{"source": "/orders/eu", "id": "a1", "amount": {amount}}}"#);
        let message = Message::builder().payload(payload).build();
        apply::<paths>(fixture.database.pool(), &message).await.expect("process the message");
    }
    let error = fixture.dead_letters().await.remove(0).error;
    assert!(error.starts_with(r#"key ("/orders/eu", "a1") was already applied"#), "{error}");
}

#[derive(Debug, thiserror::Error)]
#[error("database error")]
struct Wrapped(#[from] sqlx::Error);

#[idempotent(consumer = "misspelt", key = header("event_id"), attempts = 1, retry_for = off, breaker = off)]
async fn misspelt(connection: &mut PgConnection) -> Result<(), Wrapped> {
    Ok(sqlx::query("SELECT blance").execute(connection).await.map(drop)?)
}

#[tokio::test]
async fn a_wrapped_error_keeps_its_cause_and_the_log_names_the_message() {
    const CHAIN: &str =
        r#"database error: error returned from database: column "blance" does not exist (SQLSTATE 42703)"#;
    let (logs, fixture) = (Logs::capture(), WorkerFixture::new(1).await);
    fixture.topic.produce(Record::new("{}").header("event_id", "evt-7")).await;
    let mut worker = Running::start(fixture.worker().consume::<misspelt>(fixture.topic.name()));
    worker.until_done(1).await;
    let letter = fixture.dead_letters().await.remove(0);
    assert_eq!(letter.error, CHAIN);
    let (failed, parked) =
        (logs.with("a message failed").remove(0), logs.with("a message was parked").remove(0));
    assert!(
        [&failed, &parked].iter().all(|line| line.contains(CHAIN) && line.contains(r#"key="evt-7""#)),
        "{failed}\n{parked}"
    );
    assert!(parked.contains(&format!("letter={}", letter.id)), "{parked}");
    worker.stop().await.unwrap();
}
