use std::time::Duration;

use sqlx::PgPool;

/// Stalls selected messages on their first delivery to any process.
#[derive(Clone, Debug)]
pub struct Stall {
    /// Stalls one in this many messages.
    pub every: u64,
    /// The duration of a stall.
    pub lasts: Duration,
    /// Records which messages have stalled, outside their own transactions.
    pub retained_in: PgPool,
    /// Called at the start of each stall.
    pub on_stall: fn(Duration),
}

impl Stall {
    /// Returns whether this message stalls. The choice is offset by half a period, so that messages follow the last
    /// stall.
    #[must_use]
    pub fn picks(&self, number: u64) -> bool {
        number % self.every == self.every / 2
    }

    pub(crate) async fn stall_once(&self, event: &str) -> sqlx::Result<()> {
        let first = sqlx::query("INSERT INTO stalls (event) VALUES ($1) ON CONFLICT DO NOTHING")
            .bind(event)
            .execute(&self.retained_in)
            .await?;
        if first.rows_affected() == 1 {
            (self.on_stall)(self.lasts);
            tokio::time::sleep(self.lasts).await;
        }
        Ok(())
    }
}
