//! Stores the last permit of each consumer that has a rate limit.

use crate::db::{ConsumerId, sql};
use crate::transaction::TransactionStore;
use handstamp_flow::{RateDecision, RateLimit};

/// Takes the next permit if it has come. Other processes wait until the transaction ends.
pub(super) async fn take_permit<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    limit: RateLimit,
) -> sqlx::Result<RateDecision> {
    // The upsert locks the row, and only then reads the clock. A process that freezes with this lock stops all calls, so the
    // server soon ends its transaction.
    let (last, now) = sql("
        INSERT INTO handstamp.rate_limits AS known (consumer, last_micros) VALUES ($1, 0)
        ON CONFLICT (consumer) DO UPDATE SET last_micros = known.last_micros
        RETURNING last_micros, {micros {clock}}, set_config('idle_in_transaction_session_timeout', '2s', true)")
    .bind(consumer.0)
    .fetch_one(connection)
    .await?;
    let decision = limit.admit(last, now);
    if let Some(permit) = decision.permit {
        let update = sql("UPDATE handstamp.rate_limits SET last_micros = $2 WHERE consumer = $1");
        update.bind(consumer.0).bind(permit).execute(connection).await?;
    }
    Ok(decision)
}
