use sqlx::{Sqlite, SqliteConnection};

use crate::store::consumers::ConsumerId;
use crate::store::inbox_stats::{KeyCount, LetterCount, StatsStore, Waiting};
use crate::store::sweep::ProcessedAt;

impl StatsStore for Sqlite {
    async fn key_counts(
        connection: &mut SqliteConnection,
        _pages: u32,
    ) -> sqlx::Result<(bool, Vec<KeyCount>)> {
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

    async fn open_letters(connection: &mut SqliteConnection) -> sqlx::Result<Vec<LetterCount>> {
        let rows: Vec<(i16, String, i64, i64)> = sqlx::query_as(
            "SELECT consumer, reason, count(*), count(*) FILTER (WHERE retrying_since IS NOT NULL AND replay_at IS NOT NULL)
             FROM handstamp_dead_letters WHERE closed_at IS NULL
             GROUP BY consumer, reason",
        )
        .fetch_all(connection)
        .await?;
        let counts = rows.into_iter();
        Ok(counts
            .map(|(consumer, reason, open, retrying)| LetterCount {
                consumer: ConsumerId(consumer),
                reason,
                open: open.unsigned_abs(),
                retrying: retrying.unsigned_abs(),
            })
            .collect())
    }

    async fn stored_messages(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
    ) -> sqlx::Result<Waiting> {
        let (messages, oldest) = sqlx::query_as(
            "SELECT count(*), min(parked_at)
             FROM (SELECT parked_at FROM handstamp_dead_letters
                   WHERE consumer = $1 AND reason = 'stored' AND replay_at IS NOT NULL AND closed_at IS NULL
                   ORDER BY id LIMIT 100000) AS stored",
        )
        .bind(consumer.0)
        .fetch_one(connection)
        .await?;
        Ok(Waiting { messages, oldest })
    }

    async fn blocked_orders(connection: &mut SqliteConnection) -> sqlx::Result<Vec<(ConsumerId, u64)>> {
        let rows: Vec<(i16, i64)> =
            sqlx::query_as("SELECT consumer, count(*) FROM handstamp_blocked GROUP BY consumer")
                .fetch_all(connection)
                .await?;
        Ok(rows.into_iter().map(|(consumer, count)| (ConsumerId(consumer), count.unsigned_abs())).collect())
    }
}
