use sqlx::{Connection as _, PgConnection, Postgres};

use super::dead_letters::{letter, letters};
use super::server::citus::is_citus;
use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::DeadLetter;
use crate::store::keys::KeyStore;
use crate::store::schema::{query, query_as, query_scalar};
use crate::store::sweep::ProcessedAt;

impl KeyStore for Postgres {
    async fn stamped_at(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<Option<ProcessedAt>> {
        let at = query_scalar(
            "SELECT at FROM handstamp.inbox WHERE consumer = $1 AND key = $2
             UNION ALL
             SELECT at FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2",
        )
        .bind(consumer.0)
        .bind(key)
        .fetch_optional(connection)
        .await?;
        Ok(at.map(ProcessedAt))
    }

    async fn is_committed(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<bool> {
        let (is_visible, is_citus): (bool, bool) = query_as(concat!(
            "SELECT count(*) > 0, ",
            is_citus!(),
            " FROM (SELECT at FROM handstamp.inbox WHERE consumer = $1 AND key = $2
                    UNION ALL
                    SELECT at FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2) AS claims"
        ))
        .bind(consumer.0)
        .bind(key)
        .fetch_one(&mut *connection)
        .await?;
        if is_visible || !is_citus {
            return Ok(is_visible);
        }
        // A Citus node commits after the coordinator, much later if it crashes. Only an insert waits for that.
        let mut savepoint = connection.begin().await?;
        let insert = query(
            "INSERT INTO handstamp.inbox (at, consumer, key) VALUES (0, $1, $2) ON CONFLICT DO NOTHING",
        );
        let inserted = insert.bind(consumer.0).bind(key).execute(&mut *savepoint).await?;
        savepoint.rollback().await?;
        Ok(inserted.rows_affected() == 0)
    }

    async fn letters_of(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<Vec<DeadLetter>> {
        let rows = query(concat!(letters!(), "WHERE d.consumer = $1 AND d.event_key = $2 ORDER BY d.id"))
            .bind(consumer.0)
            .bind(key)
            .fetch_all(connection)
            .await?;
        rows.iter().map(letter).collect()
    }

    async fn forget(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<Option<ProcessedAt>> {
        let at = query_scalar(
            "WITH plain AS (
                 DELETE FROM handstamp.inbox WHERE consumer = $1 AND key = $2 RETURNING at
             ), by_day AS (
                 DELETE FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2 RETURNING at
             ), result AS (
                 DELETE FROM handstamp.results WHERE consumer = $1 AND event_key = $2
             )
             SELECT at FROM plain UNION ALL SELECT at FROM by_day",
        )
        .bind(consumer.0)
        .bind(key)
        .fetch_optional(connection)
        .await?;
        Ok(at.map(ProcessedAt))
    }
}
