use sqlx::{PgConnection, Postgres};
use uuid::Uuid;

use crate::store::relay_leases::{LEASE_SECONDS, RelayLeaseStore};
use crate::store::schema::{query, query_scalar};

impl RelayLeaseStore for Postgres {
    async fn take_relay_lease(
        connection: &mut PgConnection,
        destination: &str,
        holder: Uuid,
    ) -> sqlx::Result<bool> {
        let take = query(
            "INSERT INTO handstamp.relay_leases AS l (destination, holder, expires_at)
             VALUES ($1, $2, now() + $3 * interval '1 second')
             ON CONFLICT (destination) DO UPDATE SET holder = excluded.holder, expires_at = excluded.expires_at
             WHERE l.expires_at <= now() AND l.paused_until <= now()",
        );
        Ok(take.bind(destination).bind(holder).bind(LEASE_SECONDS).execute(connection).await?.rows_affected()
            > 0)
    }

    async fn release_relay_lease(connection: &mut PgConnection, holder: Uuid) -> sqlx::Result<()> {
        let release = query("UPDATE handstamp.relay_leases SET expires_at = '-infinity' WHERE holder = $1");
        release.bind(holder).execute(connection).await.map(drop)
    }

    async fn pause_relays(connection: &mut PgConnection, events: &[i64]) -> sqlx::Result<bool> {
        let pause = query_scalar(
            "INSERT INTO handstamp.relay_leases AS l (destination)
             SELECT DISTINCT destination FROM handstamp.sink_outbox WHERE id = ANY ($1) ORDER BY 1
             ON CONFLICT (destination) DO UPDATE
             SET paused_until = CASE WHEN l.expires_at > now() OR l.paused_until > now()
                                     THEN now() + 2 * interval '1 second' ELSE l.paused_until END
             RETURNING expires_at > now()",
        );
        let held: Vec<bool> = pause.bind(events).fetch_all(connection).await?;
        Ok(!held.contains(&true))
    }
}
