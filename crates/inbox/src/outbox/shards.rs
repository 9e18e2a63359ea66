//! The rows that Kafka's relays lock on PostgreSQL.

use crate::db::{Dialect, sql};

/// The most shards that one round locks, which leaves the rest to other relays.
pub(super) const PER_ROUND: u8 = 16;

/// Inserts the rows that a schema-only dump or a database cleaner has removed. Returns whether any was missing.
pub(super) async fn restore<DB: Dialect>(connection: &mut DB::Connection) -> sqlx::Result<bool> {
    // Reading first spares a complete table's relays the privilege to insert.
    let is_incomplete: bool =
        sql("SELECT count(*) < 64 FROM handstamp.outbox_shards WHERE shard BETWEEN 0 AND 63")
            .fetch_one(connection)
            .await?;
    if is_incomplete {
        sql("INSERT INTO handstamp.outbox_shards (shard) SELECT generate_series(0, 63) ON CONFLICT DO NOTHING")
            .execute(connection)
            .await?;
        tracing::warn!(
            "restored missing rows of outbox_shards, as after a schema-only dump or a database cleaner"
        );
    }
    Ok(is_incomplete)
}
