use handstamp::{BoxError, Effects, Json, Position, State, idempotent, not_sent, reject};
use handstamp_core::failpoint::{Point, reached};
use sqlx::PgPool;

use super::deposit::{Deposit, HandlerFault};

/// Charges cards and records each caller. Its ledger is in the worker's database, where the oracle reads it, but
/// commits independently, so a worker's rollback undoes no charge.
#[derive(Clone, Debug)]
pub struct Provider(PgPool);

impl Provider {
    /// The provider's table.
    pub const TABLES: &str =
        "CREATE TABLE charges (id bigserial, event int8 NOT NULL, idempotency_key text NOT NULL,
                                                  may_have_acted bool NOT NULL)";

    pub fn new(pool: PgPool) -> Self {
        Self(pool)
    }

    async fn charge(&self, event: i64, idempotency_key: &str, may_have_acted: bool) -> sqlx::Result<()> {
        sqlx::query("INSERT INTO charges (event, idempotency_key, may_have_acted) VALUES ($1, $2, $3)")
            .bind(event)
            .bind(idempotency_key)
            .bind(may_have_acted)
            .execute(&self.0)
            .await?;
        Ok(())
    }
}

/// Like `deposit`, after an external charge.
#[idempotent(
    consumer = "laboratory", key = header("event_id"), attempts = 3, retry_for = off, breaker = off, timeout = "10 s",
    on_tombstone = skip, effect = lease("1 second"), on_unknown = retry
)]
pub async fn charge(
    Json(deposit): Json<Deposit>,
    position: Position,
    State(provider): State<Provider>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    let call = fx.call().clone();
    match deposit.trouble {
        HandlerFault::Rejected => return Err(reject("not a deposit").into()),
        HandlerFault::Fails(times) if call.attempt <= times => {
            return Err(not_sent(format!("failure {} of {times}", call.attempt)).into());
        }
        _ => {}
    }
    // A kill at the first failpoint precedes the charge. At the second, the charge has happened but is unrecorded.
    reached(Point::InHandler);
    let charged = provider.charge(deposit.event, &call.idempotency_key, call.may_have_acted).await;
    charged?;
    reached(Point::InHandler);
    deposit.record(&position, call.attempt, fx);
    Ok(())
}
