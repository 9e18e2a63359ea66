//! The handlers: each updates a balance and records an effect in the inbox transaction.

use std::time::Duration;

use handstamp::{EventId, Json, State, idempotent};
use serde::{Deserialize, Serialize};

/// A deposit into an account.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Deposit {
    pub account: i64,
    pub amount: i64,
}

/// The time that a handler sleeps in addition to its statements.
#[derive(Clone, Copy, Debug)]
pub struct Work(pub Duration);

const RAISE: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
// `effects` has no unique key, so a duplicate application would be visible.
const TRACE: &str = "INSERT INTO effects (event, account, amount) VALUES ($1, $2, $3)";

pub mod postgres {
    use sqlx::PgConnection;

    use super::{Deposit, EventId, Json, RAISE, State, TRACE, Work, idempotent};

    #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
    pub async fn credit(
        Json(deposit): Json<Deposit>,
        EventId(event): EventId,
        State(work): State<Work>,
        conn: &mut PgConnection,
    ) -> sqlx::Result<()> {
        sqlx::query(RAISE).bind(deposit.amount).bind(deposit.account).execute(&mut *conn).await?;
        sqlx::query(TRACE).bind(event).bind(deposit.account).bind(deposit.amount).execute(conn).await?;
        work.done().await;
        Ok(())
    }
}

pub mod sqlite {
    use sqlx::SqliteConnection;

    use super::{Deposit, EventId, Json, RAISE, State, TRACE, Work, idempotent};

    #[idempotent(consumer = "wallet-credits", key = header("event_id"))]
    pub async fn credit(
        Json(deposit): Json<Deposit>,
        EventId(event): EventId,
        State(work): State<Work>,
        conn: &mut SqliteConnection,
    ) -> sqlx::Result<()> {
        sqlx::query(RAISE).bind(deposit.amount).bind(deposit.account).execute(&mut *conn).await?;
        sqlx::query(TRACE).bind(event).bind(deposit.account).bind(deposit.amount).execute(conn).await?;
        work.done().await;
        Ok(())
    }
}

impl Work {
    async fn done(self) {
        if !self.0.is_zero() {
            tokio::time::sleep(self.0).await;
        }
    }
}
