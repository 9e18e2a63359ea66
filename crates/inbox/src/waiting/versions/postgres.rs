use std::collections::HashMap;

use sqlx::{PgConnection, Postgres};

use super::{AHEAD, InSequence, VersionStore};
use crate::db::schema::{query, query_as};
use crate::db::{ConsumerId, sql};
use crate::failure::Reason;
use crate::waiting::DROPPED;

impl VersionStore for Postgres {
    async fn lock_versions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        entities: &[&[u8]],
        start: Option<i64>,
    ) -> sqlx::Result<Vec<Option<i64>>> {
        // The no-op upsert locks the row, even against transactions that cannot see it yet. Sorting the entities
        // prevents deadlocks.
        let held: Vec<(Vec<u8>, Option<i64>)> = query_as(
            "INSERT INTO handstamp.versions AS held (consumer, entity, version)
             SELECT $1, entity, $3 FROM (SELECT DISTINCT entity FROM unnest($2::bytea[]) AS entity) AS asked ORDER BY entity
             ON CONFLICT (consumer, entity) DO UPDATE SET version = held.version
             RETURNING entity, version",
        )
        .bind(consumer.0)
        .bind(entities)
        .bind(start)
        .fetch_all(connection)
        .await?;
        let held: HashMap<_, _> = held.into_iter().collect();
        Ok(entities.iter().map(|entity| held.get(*entity).copied().flatten()).collect())
    }

    async fn raise_versions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        reached: &[(&[u8], i64)],
    ) -> sqlx::Result<()> {
        let (entities, versions): (Vec<_>, Vec<_>) = reached.iter().copied().unzip();
        query(
            "UPDATE handstamp.versions AS held SET version = reached.version
             FROM unnest($2::bytea[], $3::int8[]) AS reached (entity, version)
             WHERE held.consumer = $1 AND held.entity = reached.entity",
        )
        .bind(consumer.0)
        .bind(entities)
        .bind(versions)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn letters_in_sequence(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        reached: &[(Vec<u8>, i64)],
    ) -> sqlx::Result<Vec<InSequence>> {
        let (entities, versions): (Vec<_>, Vec<_>) =
            reached.iter().map(|(entity, version)| (entity.as_slice(), *version)).unzip();
        sql("
            -- :consumer, :entities, :versions, :early, :dropped, :ahead
            SELECT d.id, d.entity, d.version, d.closed_at IS NOT NULL, d.reason = :early
            FROM unnest(:entities::bytea[], :versions::int8[]) AS reached (entity, version)
            JOIN handstamp.dead_letters d ON d.consumer = :consumer AND d.entity = reached.entity
             AND d.version > reached.version AND d.version <= reached.version + :ahead
            WHERE d.closed_at IS NULL OR d.outcome = :dropped ORDER BY d.version, d.id")
        .bind(consumer.0)
        .bind_list(entities)
        .bind_list(versions)
        .bind(Reason::Early.as_str())
        .bind(DROPPED)
        .bind(AHEAD)
        .fetch_all(connection)
        .await
    }
}
