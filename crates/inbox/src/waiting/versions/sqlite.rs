use sqlx::{Sqlite, SqliteConnection};

use super::{AHEAD, InSequence, VersionStore};
use crate::db::{ConsumerId, sql};
use crate::failure::Reason;
use crate::waiting::DROPPED;

impl VersionStore for Sqlite {
    /// Needs no row locks, because only one transaction writes at a time.
    async fn lock_versions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        let mut versions = Vec::with_capacity(entities.len());
        for entity in entities {
            let version = sqlx::query_scalar(
                "INSERT INTO handstamp_versions AS held (consumer, entity, version) VALUES (?, ?, ?)
                 ON CONFLICT (consumer, entity) DO UPDATE SET version = held.version RETURNING version",
            )
            .bind(consumer.0)
            .bind(*entity)
            .bind(start)
            .fetch_one(&mut *connection)
            .await?;
            versions.push(version);
        }
        Ok(versions)
    }

    async fn raise_versions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> sqlx::Result<()> {
        for (entity, version) in reached {
            sqlx::query(
                "INSERT INTO handstamp_versions (consumer, entity, version) VALUES (?, ?, ?)
                 ON CONFLICT (consumer, entity) DO UPDATE SET version = excluded.version",
            )
            .bind(consumer.0)
            .bind(*entity)
            .bind(version)
            .execute(&mut *connection)
            .await?;
        }
        Ok(())
    }

    async fn letters_in_sequence(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> sqlx::Result<Vec<InSequence>> {
        let mut letters = Vec::new();
        for (entity, version) in reached {
            let mut rows: Vec<InSequence> = sql("
                -- :consumer, :entity, :version, :early, :dropped, :ahead
                SELECT id, entity, version, closed_at IS NOT NULL, reason = :early FROM handstamp_dead_letters
                WHERE consumer = :consumer AND entity = :entity AND version > :version AND version <= :version + :ahead
                  AND (closed_at IS NULL OR outcome = :dropped) ORDER BY version, id")
            .bind(consumer.0)
            .bind(entity)
            .bind(version)
            .bind(Reason::Early.as_str())
            .bind(DROPPED)
            .bind(AHEAD)
            .fetch_all(&mut *connection)
            .await?;
            letters.append(&mut rows);
        }
        Ok(letters)
    }
}
