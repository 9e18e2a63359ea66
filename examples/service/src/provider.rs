//! A stand-in for the payment provider. Replace it with your provider's client.

use sqlx::PgPool;

/// Writes through its own connection, so no rollback undoes a charge. It sends no webhooks.
#[derive(Clone)]
pub struct Provider(pub PgPool);

impl Provider {
    /// Starts one charge per idempotency key, and returns its id.
    pub async fn charge(&self, order_id: &str, idempotency_key: &str) -> sqlx::Result<i64> {
        let insert = "INSERT INTO provider_charges (order_id, idempotency_key) VALUES ($1, $2)
                      ON CONFLICT (idempotency_key) DO UPDATE SET idempotency_key = $2 RETURNING id";
        sqlx::query_scalar(insert).bind(order_id).bind(idempotency_key).fetch_one(&self.0).await
    }
}
