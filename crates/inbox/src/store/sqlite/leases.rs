use sqlx::{Sqlite, SqliteConnection};

use super::dead_letters::json;
use crate::store::consumers::ConsumerId;
use crate::store::leases::{AbandonedCall, CallLeaseRequest, Lease, LeaseRow, LeaseStore, provider_key};

impl LeaseStore for Sqlite {
    async fn hold_lease(
        connection: &mut SqliteConnection,
        effect: &[u8],
        consumer: ConsumerId,
        asked: &CallLeaseRequest<'_>,
    ) -> sqlx::Result<LeaseRow> {
        sqlx::query_as(
            "INSERT INTO handstamp_leases AS held (effect, consumer, event_key, idempotency_key) VALUES ($1, $2, $3, $4)
             ON CONFLICT (effect) DO UPDATE SET token = held.token
             RETURNING open_calls, coalesce(locked_until > CAST(unixepoch('subsec') * 1000 AS INTEGER), 0), confirmed, token,
                       unixepoch() - coalesce(first_called_at, called_at) / 1000, idempotency_key",
        )
        .bind(effect)
        .bind(consumer.0)
        .bind(asked.key)
        .bind(provider_key(asked.idempotency_key))
        .fetch_one(connection)
        .await
    }

    async fn is_decided(connection: &mut SqliteConnection, effect: &[u8], letter: i64) -> sqlx::Result<bool> {
        sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp_dead_letters d, handstamp_leases l
                            WHERE d.id = $1 AND l.effect = $2 AND d.asked_at > l.called_at)",
        )
        .bind(letter)
        .bind(effect)
        .fetch_one(connection)
        .await
    }

    async fn begin_call(
        connection: &mut SqliteConnection,
        effect: &[u8],
        milliseconds: i64,
    ) -> sqlx::Result<i64> {
        sqlx::query_scalar(
            "UPDATE handstamp_leases
             SET token = token + 1, open_calls = open_calls + 1, dropped = 0, called_at = CAST(unixepoch('subsec') * 1000 AS INTEGER),
                 first_called_at = CASE WHEN open_calls > 0 THEN coalesce(first_called_at, called_at) END,
                 locked_until = CAST(unixepoch('subsec') * 1000 AS INTEGER) + $2
             WHERE effect = $1 RETURNING token",
        )
        .bind(effect)
        .bind(milliseconds)
        .fetch_one(connection)
        .await
    }

    async fn renew_lease(
        connection: &mut SqliteConnection,
        lease: Lease,
        milliseconds: i64,
    ) -> sqlx::Result<bool> {
        let renewed = sqlx::query(
            "UPDATE handstamp_leases SET locked_until = CAST(unixepoch('subsec') * 1000 AS INTEGER) + $3
             WHERE effect = $1 AND token = $2",
        )
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .bind(milliseconds)
        .execute(connection)
        .await?;
        Ok(renewed.rows_affected() == 1)
    }

    async fn clear_calls(connection: &mut SqliteConnection, lease: Lease) -> sqlx::Result<()> {
        sqlx::query("UPDATE handstamp_leases SET open_calls = 1 WHERE effect = $1 AND token = $2")
            .bind(lease.effect.as_slice())
            .bind(lease.token)
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn end_call(
        connection: &mut SqliteConnection,
        lease: Lease,
        may_have_acted: bool,
    ) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE handstamp_leases SET locked_until = NULL, open_calls = open_calls - $3 WHERE effect = $1 AND token = $2",
        )
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .bind(i32::from(!may_have_acted))
        .execute(&mut *connection)
        .await?;
        // Delete the row if it has no open or confirmed call, unless another worker has since taken the lease.
        sqlx::query(
            "DELETE FROM handstamp_leases WHERE effect = $1 AND token = $2 AND open_calls = 0 AND NOT confirmed",
        )
        .bind(lease.effect.as_slice())
        .bind(lease.token)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn finish_call(connection: &mut SqliteConnection, lease: Lease) -> sqlx::Result<bool> {
        let finished = sqlx::query("DELETE FROM handstamp_leases WHERE effect = $1 AND token = $2")
            .bind(lease.effect.as_slice())
            .bind(lease.token)
            .execute(connection)
            .await?;
        Ok(finished.rows_affected() == 1)
    }

    async fn confirm_call(connection: &mut SqliteConnection, effect: &[u8]) -> sqlx::Result<bool> {
        let confirmed = sqlx::query("UPDATE handstamp_leases SET confirmed = 1 WHERE effect = $1")
            .bind(effect)
            .execute(connection)
            .await?;
        Ok(confirmed.rows_affected() == 1)
    }

    async fn abandoned_calls(connection: &mut SqliteConnection) -> sqlx::Result<Vec<AbandonedCall>> {
        let calls: Vec<(String, String, i64)> = sqlx::query_as(
            "SELECT c.name, l.idempotency_key, l.called_at / 1000
             FROM handstamp_leases l JOIN handstamp_consumers c ON c.id = l.consumer
             WHERE l.open_calls > 0 AND NOT l.dropped
               AND coalesce(l.locked_until <= CAST(unixepoch('subsec') * 1000 AS INTEGER), 1)
             ORDER BY l.called_at LIMIT 100",
        )
        .fetch_all(connection)
        .await?;
        Ok(calls.into_iter().map(Into::into).collect())
    }

    async fn has_open_calls(connection: &mut SqliteConnection, consumer: ConsumerId) -> sqlx::Result<bool> {
        sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp_leases WHERE consumer = ?1 AND open_calls > 0 AND NOT dropped)",
        )
        .bind(consumer.0)
        .fetch_one(connection)
        .await
    }

    async fn called_now(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<Option<i64>> {
        sqlx::query_scalar(
            "SELECT min(d.id) FROM handstamp_dead_letters d
             JOIN handstamp_leases l ON l.consumer = d.consumer AND l.event_key = d.event_key
             WHERE d.id IN (SELECT value FROM json_each(?1)) AND l.open_calls > 0
               AND l.locked_until > CAST(unixepoch('subsec') * 1000 AS INTEGER)",
        )
        .bind(json(letters.iter().copied()))
        .fetch_one(connection)
        .await
    }

    async fn drop_calls(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE handstamp_leases SET dropped = 1
             WHERE EXISTS (SELECT 1 FROM handstamp_dead_letters d WHERE d.id IN (SELECT value FROM json_each(?1))
                             AND d.consumer = handstamp_leases.consumer AND d.event_key = handstamp_leases.event_key)",
        )
        .bind(json(letters.iter().copied()))
        .execute(connection)
        .await?;
        Ok(())
    }
}
