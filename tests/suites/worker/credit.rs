use handstamp::{BoxError, EventId, Inbox, Json, idempotent};
use sqlx::{AssertSqlSafe, PgConnection, Postgres};

/// What a message asks of `credit`.
#[derive(Debug, serde::Deserialize)]
pub struct Credit {
    /// To wait for this lock inside the transaction, after the effect was written.
    #[serde(default)]
    gate: Option<i64>,
    /// To take the process along.
    #[serde(default)]
    crash: bool,
}

/// The handler of most tests, in this process and in others.
#[idempotent(consumer = "credits", key = header("event_id"), attempts = 3, retry_for = off, breaker = off)]
pub async fn credit(
    EventId(event): EventId,
    Json(credit): Json<Credit>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    let attempt = inbox.attempt();
    write_effect(inbox, &event, attempt).await?;
    if credit.crash {
        std::process::abort();
    }
    if let Some(gate) = credit.gate {
        pass(inbox, gate).await?;
    }
    Ok(())
}

/// The same, in the order of message keys alone.
#[idempotent(consumer = "credits", key = header("event_id"), order = key, attempts = 3, retry_for = off, breaker = off)]
pub async fn credit_by_key(
    event: EventId,
    asked: Json<Credit>,
    inbox: &mut Inbox<Postgres>,
) -> Result<(), BoxError> {
    credit(event, asked, inbox).await
}

/// Adds a row, whatever is there.
pub async fn write_effect(connection: &mut PgConnection, event: &str, attempt: u32) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects (event, attempt) VALUES ($1, $2)")
        .bind(event)
        .bind(i64::from(attempt))
        .execute(connection)
        .await?;
    Ok(())
}

/// Waits until nobody holds the gate. It polls, because the worker rolls back a call whose lock wait ends near
/// `deadlock_timeout` or `lock_timeout`, and a test cannot choose when its gate opens.
pub async fn pass(connection: &mut PgConnection, gate: i64) -> sqlx::Result<()> {
    let wait = format!(
        "DO $gate$ BEGIN
             WHILE NOT pg_try_advisory_xact_lock_shared({gate}) LOOP PERFORM pg_sleep(0.02); END LOOP;
         END $gate$"
    );
    sqlx::query(AssertSqlSafe(wait)).execute(connection).await.map(drop)
}
