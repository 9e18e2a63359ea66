use sqlx::{Sqlite, SqliteConnection};
use uuid::Uuid;

use super::dead_letters::json;
use crate::store::relay_leases::{LEASE_SECONDS, RelayLeaseStore};

impl RelayLeaseStore for Sqlite {
    async fn take_relay_lease(
        connection: &mut SqliteConnection,
        destination: &str,
        holder: Uuid,
    ) -> sqlx::Result<bool> {
        let take = sqlx::query(
            "INSERT INTO handstamp_relay_leases AS l (destination, holder, expires_at)
             VALUES (?1, ?2, unixepoch() + ?3)
             ON CONFLICT (destination) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at
             WHERE l.expires_at <= unixepoch() AND l.paused_until <= unixepoch()",
        );
        Ok(take.bind(destination).bind(holder).bind(LEASE_SECONDS).execute(connection).await?.rows_affected()
            > 0)
    }

    async fn release_relay_lease(connection: &mut SqliteConnection, holder: Uuid) -> sqlx::Result<()> {
        let release = sqlx::query("UPDATE handstamp_relay_leases SET expires_at = 0 WHERE holder = ?1");
        release.bind(holder).execute(connection).await.map(drop)
    }

    async fn pause_relays(connection: &mut SqliteConnection, events: &[i64]) -> sqlx::Result<bool> {
        let pause = sqlx::query_scalar(
            "INSERT INTO handstamp_relay_leases AS l (destination)
             SELECT DISTINCT destination FROM handstamp_sink_outbox WHERE id IN (SELECT value FROM json_each(?1))
             UNION SELECT 'kafka' FROM handstamp_outbox WHERE id IN (SELECT value FROM json_each(?1))
             ON CONFLICT (destination) DO UPDATE
             SET paused_until = CASE WHEN l.expires_at > unixepoch() OR l.paused_until > unixepoch()
                                     THEN unixepoch() + 2 ELSE l.paused_until END
             RETURNING expires_at > unixepoch()",
        );
        let held: Vec<bool> = pause.bind(json(events.iter().copied())).fetch_all(connection).await?;
        Ok(!held.contains(&true))
    }
}
