//! Brings retries forward when a circuit breaker closes.

use sqlx::Pool;
use tracing::debug;

use handstamp_inbox::api::Store;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::waiting::transitions;

/// Makes a consumer's scheduled retries due now.
pub async fn retry_parked<DB: Store>(pool: Pool<DB>, consumer: ConsumerId) {
    if let Err(error) = transitions::retry_now(&pool, consumer).await {
        debug!(%error, "failed to bring retries forward; they run as scheduled");
    }
}
