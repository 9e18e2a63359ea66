use sqlx::{PgConnection, Postgres};

use crate::store::consumers::ConsumerId;
use crate::store::results::ResultStore;
use crate::store::schema::{query, query_scalar};
use crate::store::sweep::ProcessedAt;
use handstamp_flow::Fingerprint;

impl ResultStore for Postgres {
    async fn write_result(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        key: &[u8],
        result: &str,
    ) -> sqlx::Result<bool> {
        let written = query(
            "INSERT INTO handstamp.results (at, consumer, event_key, result)
             SELECT at, consumer, key, $3 FROM handstamp.inbox WHERE consumer = $1 AND key = $2
             UNION ALL
             SELECT at, consumer, key, $3 FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2
             ON CONFLICT (consumer, event_key) DO UPDATE SET at = excluded.at, result = excluded.result",
        )
        .bind(consumer.0)
        .bind(key)
        .bind(result)
        .execute(connection)
        .await?;
        Ok(written.rows_affected() == 1)
    }

    async fn read_result(
        connection: &mut PgConnection,
        consumer: &str,
        key: &[u8],
        fingerprint: Fingerprint,
    ) -> sqlx::Result<Option<String>> {
        // Citus cannot join a distributed inbox with the other tables, so the key is looked up first.
        query_scalar(
            "WITH consumer AS MATERIALIZED (
                 SELECT id FROM handstamp.consumers WHERE name = $1
             ), claimed AS MATERIALIZED (
                 SELECT at, fingerprint, canonical FROM handstamp.inbox WHERE consumer = (SELECT id FROM consumer) AND key = $2
             )
             SELECT result FROM handstamp.results
             WHERE consumer = (SELECT id FROM consumer) AND event_key = $2
               AND at IN (SELECT at FROM (SELECT * FROM claimed
                                          UNION ALL
                                          SELECT at, fingerprint, canonical FROM handstamp.inbox_by_day
                                          WHERE consumer = (SELECT id FROM consumer) AND key = $2) AS keys
                          WHERE coalesce(fingerprint = $3 OR coalesce(canonical, fingerprint) = $4, true))",
        )
        .bind(consumer)
        .bind(key)
        .bind(fingerprint.raw).bind(fingerprint.canonical)
        .fetch_optional(connection)
        .await
    }

    async fn forget_results(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        before: ProcessedAt,
        limit: u32,
    ) -> sqlx::Result<u64> {
        let forgotten = query(
            "DELETE FROM handstamp.results WHERE ctid = ANY (ARRAY(
                 SELECT ctid FROM handstamp.results WHERE consumer = $1 AND at < $2 ORDER BY at LIMIT $3))
             -- Again, for one that was written anew while this waited for it.
             AND consumer = $1 AND at < $2",
        )
        .bind(consumer.0)
        .bind(before.0)
        .bind(i64::from(limit))
        .execute(connection)
        .await?;
        Ok(forgotten.rows_affected())
    }
}
