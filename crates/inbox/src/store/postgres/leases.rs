use sqlx::{PgConnection, Postgres};

use crate::store::consumers::ConsumerId;
use crate::store::leases::{AbandonedCall, CallLeaseRequest, Lease, LeaseRow, LeaseStore, provider_key};
use crate::store::schema::{query, query_as, query_scalar};

impl LeaseStore for Postgres {
    async fn hold_lease(
        connection: &mut PgConnection,
        effect: &[u8],
        consumer: ConsumerId,
        asked: &CallLeaseRequest<'_>,
    ) -> sqlx::Result<LeaseRow> {
        query_as(
            "INSERT INTO handstamp.leases AS held (effect, consumer, event_key, idempotency_key) VALUES ($1, $2, $3, $4)
             ON CONFLICT (effect) DO UPDATE SET token = held.token
             RETURNING open_calls, coalesce(locked_until > clock_timestamp(), false), confirmed, token,
                       extract(epoch FROM clock_timestamp() - coalesce(first_called_at, called_at))::int8, idempotency_key",
        )
        .bind(effect)
        .bind(consumer.0)
        .bind(asked.key)
        .bind(provider_key(asked.idempotency_key))
        .fetch_one(connection)
        .await
    }

    async fn is_decided(connection: &mut PgConnection, effect: &[u8], letter: i64) -> sqlx::Result<bool> {
        query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d, handstamp.leases l
                            WHERE d.id = $1 AND l.effect = $2 AND d.asked_at > l.called_at)",
        )
        .bind(letter)
        .bind(effect)
        .fetch_one(connection)
        .await
    }

    async fn begin_call(
        connection: &mut PgConnection,
        effect: &[u8],
        milliseconds: i64,
    ) -> sqlx::Result<i64> {
        // The row may have been deleted and recreated, so a counter alone could repeat a frozen worker's token.
        query_scalar(
            "UPDATE handstamp.leases
             SET token = GREATEST(token + 1, (extract(epoch FROM clock_timestamp()) * 1000000)::int8),
                 open_calls = open_calls + 1, dropped = false, called_at = clock_timestamp(),
                 first_called_at = CASE WHEN open_calls > 0 THEN coalesce(first_called_at, called_at) END,
                 locked_until = clock_timestamp() + $2 * interval '1 ms'
             WHERE effect = $1 RETURNING token",
        )
        .bind(effect)
        .bind(milliseconds)
        .fetch_one(connection)
        .await
    }

    async fn renew_lease(
        connection: &mut PgConnection,
        lease: Lease,
        milliseconds: i64,
    ) -> sqlx::Result<bool> {
        let renewed = query(
            "UPDATE handstamp.leases SET locked_until = clock_timestamp() + $3 * interval '1 ms'
             WHERE effect = $1 AND token = $2",
        )
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .bind(milliseconds)
        .execute(connection)
        .await?;
        Ok(renewed.rows_affected() == 1)
    }

    async fn clear_calls(connection: &mut PgConnection, lease: Lease) -> sqlx::Result<()> {
        query("UPDATE handstamp.leases SET open_calls = 1 WHERE effect = $1 AND token = $2")
            .bind(lease.effect.as_slice())
            .bind(lease.token)
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn end_call(connection: &mut PgConnection, lease: Lease, may_have_acted: bool) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.leases SET locked_until = NULL, open_calls = open_calls - $3 WHERE effect = $1 AND token = $2",
        )
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .bind(i32::from(!may_have_acted))
        .execute(&mut *connection)
        .await?;
        // Delete the row if it has no open or confirmed call, unless another worker has since taken the lease.
        query(
            "DELETE FROM handstamp.leases WHERE effect = $1 AND token = $2 AND open_calls = 0 AND NOT confirmed",
        )
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn finish_call(connection: &mut PgConnection, lease: Lease) -> sqlx::Result<bool> {
        let finished = query("DELETE FROM handstamp.leases WHERE effect = $1 AND token = $2")
            .bind(lease.effect.as_slice())
            .bind(lease.token)
            .execute(connection)
            .await?;
        Ok(finished.rows_affected() == 1)
    }

    async fn confirm_call(connection: &mut PgConnection, effect: &[u8]) -> sqlx::Result<bool> {
        let confirmed = query("UPDATE handstamp.leases SET confirmed = true WHERE effect = $1")
            .bind(effect)
            .execute(connection)
            .await?;
        Ok(confirmed.rows_affected() == 1)
    }

    async fn abandoned_calls(connection: &mut PgConnection) -> sqlx::Result<Vec<AbandonedCall>> {
        let calls: Vec<(String, String, i64)> = query_as(
            "SELECT c.name, l.idempotency_key, extract(epoch FROM l.called_at)::int8
             FROM handstamp.leases l JOIN handstamp.consumers c ON c.id = l.consumer
             WHERE l.open_calls > 0 AND NOT l.dropped AND coalesce(l.locked_until <= clock_timestamp(), true)
             ORDER BY l.called_at LIMIT 100",
        )
        .fetch_all(connection)
        .await?;
        Ok(calls.into_iter().map(Into::into).collect())
    }

    async fn has_open_calls(connection: &mut PgConnection, consumer: ConsumerId) -> sqlx::Result<bool> {
        query_scalar(
            "SELECT EXISTS (SELECT FROM handstamp.leases WHERE consumer = $1 AND open_calls > 0 AND NOT dropped)",
        )
        .bind(consumer.0)
        .fetch_one(connection)
        .await
    }

    async fn called_now(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<Option<i64>> {
        query_scalar(
            "SELECT min(d.id) FROM handstamp.dead_letters d
             JOIN handstamp.leases l ON l.consumer = d.consumer AND l.event_key = d.event_key
             WHERE d.id = ANY ($1) AND l.open_calls > 0 AND l.locked_until > clock_timestamp()",
        )
        .bind(letters)
        .fetch_one(connection)
        .await
    }

    async fn drop_calls(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.leases l SET dropped = true FROM handstamp.dead_letters d
             WHERE d.id = ANY ($1) AND l.consumer = d.consumer AND l.event_key = d.event_key",
        )
        .bind(letters)
        .execute(connection)
        .await?;
        Ok(())
    }
}
