use sqlx::SqliteConnection;

use crate::store::consumers::ConsumerId;
use crate::store::inbox_stats::KeyCount;
use crate::store::sweep::ProcessedAt;

pub(super) async fn key_counts(connection: &mut SqliteConnection) -> sqlx::Result<(bool, Vec<KeyCount>)> {
    // Readers block no writer in WAL mode, so a full scan is acceptable.
    let rows: Vec<(i16, i64, Option<i32>)> =
        sqlx::query_as("SELECT consumer, count(*), min(at) FROM handstamp_inbox GROUP BY consumer")
            .fetch_all(connection)
            .await?;
    let counts = rows.into_iter().map(|(consumer, keys, oldest)| KeyCount {
        consumer: ConsumerId(consumer),
        keys: keys.unsigned_abs(),
        oldest: oldest.map(ProcessedAt),
    });
    Ok((true, counts.collect()))
}
