//! Statements that look up one row are not cached (`persistent(false)`). The table grows from empty faster than its
//! statistics are updated, so a cached plan would scan it. They run in transactions, as a pooler requires of such statements.
//!
//! `request_replays`, `schedule_replays` and `stop_replays` lock rows in ID order. A worker closes one dead letter and then
//! schedules the next, so another order could deadlock with it.

use sqlx::{PgConnection, Postgres};

use super::dead_letters::selected;
use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::{DeadLetterStore as _, Reason, Selection};
use crate::store::replays::{
    CLOSED_BY_RESENDING, DROPPED, ReplayCandidate, ReplayProgress, ReplayStore, STOPPED, behind_failed,
};
use crate::store::schema::{query, query_as, query_scalar};

impl ReplayStore for Postgres {
    async fn has_unscheduled_early(
        connection: &mut PgConnection,
        consumer: ConsumerId,
    ) -> sqlx::Result<bool> {
        query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                            WHERE consumer = $1 AND reason = 'early' AND closed_at IS NULL AND replay_at IS NULL)",
        )
        .bind(consumer.0).fetch_one(connection).await
    }

    async fn has_stored(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        source: &str,
    ) -> sqlx::Result<bool> {
        let exists = query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d
                            WHERE consumer = $1 AND source = $2 AND reason = 'stored'
                              AND replay_at IS NOT NULL AND closed_at IS NULL AND order_key IS NOT NULL
                              AND NOT EXISTS (SELECT 1 FROM handstamp.blocked b
                                              WHERE b.consumer = d.consumer AND b.order_key = d.order_key))",
        );
        exists.bind(consumer.0).bind(source).fetch_one(connection).await
    }

    async fn stored_partitions(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<Vec<i32>> {
        query_scalar(
            "SELECT DISTINCT partition FROM handstamp.dead_letters
             WHERE consumer = $1 AND topic = $2 AND reason = 'stored' AND replay_at IS NOT NULL AND closed_at IS NULL",
        )
        .bind(consumer.0).bind(topic).fetch_all(connection).await
    }

    async fn selected(connection: &mut PgConnection, selection: &Selection) -> sqlx::Result<Vec<i64>> {
        query_scalar(concat!(
            "SELECT d.id FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer WHERE ",
            selected!(),
            " AND d.closed_at IS NULL ORDER BY d.id"
        ))
        .bind(&selection.letters)
        .bind(&selection.consumer)
        .bind(&selection.reason)
        .bind(&selection.topic)
        .fetch_all(connection)
        .await
    }

    async fn standing(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<Vec<ReplayCandidate>> {
        let rows: Vec<(i64, i16, Option<Vec<u8>>, String)> = query_as(
            "WITH asked AS (
                 SELECT id, consumer, order_key FROM handstamp.dead_letters WHERE id = ANY ($1) AND closed_at IS NULL
             )
             SELECT id, consumer, order_key, reason FROM handstamp.dead_letters
             WHERE closed_at IS NULL
               AND (id IN (SELECT id FROM asked)
                    OR (consumer, order_key) IN (SELECT consumer, order_key FROM asked WHERE order_key IS NOT NULL))
             ORDER BY id",
        )
        .bind(letters)
        .fetch_all(connection)
        .await?;
        Ok(rows.into_iter().map(ReplayCandidate::from).collect())
    }

    async fn applied_since(
        connection: &mut PgConnection,
        consumers: &[ConsumerId],
    ) -> sqlx::Result<Vec<i64>> {
        // Citus cannot join a distributed inbox with the dead letters, but it can send a materialized result to its nodes.
        query_scalar(
            "WITH letters AS MATERIALIZED (
                 SELECT id, consumer, event_key,
                        date_part('epoch', now() - timestamptz '2020-01-01 00:00:00+00')::int4 - 3600 AS since
                 FROM handstamp.dead_letters d
                 WHERE d.consumer = ANY ($1) AND d.closed_at IS NULL
                   AND CASE WHEN d.retrying_since IS NULL THEN d.replay_at IS NULL AND d.replays = 0 ELSE d.taken = 0 END
                   AND d.reason = ANY ($2)
                   AND d.reason <> 'stored' AND d.event_key IS NOT NULL -- Selects the index without stored messages.
             )
             SELECT d.id FROM letters d JOIN handstamp.inbox i ON i.consumer = d.consumer AND i.key = d.event_key AND i.at > since
             UNION
             SELECT d.id FROM letters d JOIN handstamp.inbox_by_day i ON i.consumer = d.consumer AND i.key = d.event_key AND i.at > since
             ORDER BY id LIMIT 1000",
        )
        .bind(consumers.iter().map(|consumer| consumer.0).collect::<Vec<_>>())
        .bind(CLOSED_BY_RESENDING.map(Reason::as_str).as_slice())
        .fetch_all(connection)
        .await
    }

    async fn request_replays(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.dead_letters SET replay_at = now(), replay_error = NULL, taken = 0
             WHERE id IN (SELECT id FROM handstamp.dead_letters
                          WHERE id = ANY ($1) AND closed_at IS NULL ORDER BY id FOR UPDATE)",
        )
        .bind(letters)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn schedule_replays(connection: &mut PgConnection, schedule: &[(i64, i32)]) -> sqlx::Result<()> {
        let (ids, delays): (Vec<_>, Vec<_>) = schedule.iter().copied().unzip();
        query(
            "UPDATE handstamp.dead_letters d
             SET replay_at = now() + make_interval(secs => due.delay), replay_error = NULL, taken = 0
             FROM (SELECT id, delay FROM unnest($1::int8[], $2::int4[]) AS asked (id, delay)
                   JOIN handstamp.dead_letters letter USING (id)
                   WHERE closed_at IS NULL ORDER BY id FOR UPDATE OF letter) AS due
             WHERE d.id = due.id",
        )
        .bind(ids)
        .bind(delays)
        .execute(connection)
        .await
        .map(drop)
    }

    async fn cancellable(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<Vec<i64>> {
        query_scalar(
            "WITH scheduled AS (
                 SELECT id, consumer, order_key FROM handstamp.dead_letters
                 WHERE id = ANY ($1) AND closed_at IS NULL AND replay_at IS NOT NULL
                   AND reason NOT IN ('stored', 'early')
             )
             SELECT id FROM scheduled
             UNION
             SELECT d.id FROM handstamp.dead_letters d
             JOIN (SELECT consumer, order_key, min(id) AS id FROM scheduled GROUP BY consumer, order_key) AS head
               ON d.consumer = head.consumer AND d.order_key = head.order_key AND d.id > head.id
             WHERE d.closed_at IS NULL AND d.reason NOT IN ('stored', 'early')
               AND (d.replay_at IS NOT NULL OR (d.reason = 'blocked' AND d.replay_error IS DISTINCT FROM $2))",
        ).bind(letters).bind(STOPPED).fetch_all(connection).await
    }

    async fn stop_replays(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<Vec<i64>> {
        query_scalar(
            "UPDATE handstamp.dead_letters SET replay_at = NULL, replay_error = $2, asked_at = NULL, taken = 0,
                 retrying_since = NULL
             WHERE id IN (SELECT id FROM handstamp.dead_letters
                          WHERE id = ANY ($1) AND closed_at IS NULL AND reason <> 'early' ORDER BY id FOR UPDATE)
             RETURNING id",
        ).bind(letters).bind(STOPPED).fetch_all(connection).await
    }

    async fn retry_now(connection: &mut PgConnection, consumer: ConsumerId) -> sqlx::Result<()> {
        let update = query(
            "UPDATE handstamp.dead_letters SET replay_at = now()
             WHERE id IN (SELECT id FROM handstamp.dead_letters
                          WHERE consumer = $1 AND closed_at IS NULL AND replay_at > now() AND taken = 0
                            AND retrying_since IS NOT NULL AND replay_error IS NOT NULL FOR UPDATE SKIP LOCKED)",
        );
        update.bind(consumer.0).execute(connection).await.map(drop)
    }

    async fn resume_retries(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        window_seconds: i32,
    ) -> sqlx::Result<i64> {
        let count = query_scalar(
            "WITH unscheduled AS (
                 SELECT id, retrying_since > now() - make_interval(secs => $2::int4)
                            AND replay_error IS DISTINCT FROM $3 AS is_dropped
                 FROM handstamp.dead_letters
                 WHERE consumer = $1 AND closed_at IS NULL AND replay_at IS NULL AND reason = 'failed'
                   AND event_key IS NOT NULL -- Selects the index without stored messages.
             ), resumed AS (
                 UPDATE handstamp.dead_letters SET replay_at = now()
                 WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters
                                       WHERE id = ANY (ARRAY(SELECT id FROM unscheduled WHERE is_dropped))
                                         AND closed_at IS NULL AND replay_at IS NULL AND retrying_since IS NOT NULL
                                       FOR UPDATE SKIP LOCKED))
             )
             SELECT count(*) FROM unscheduled WHERE is_dropped IS NOT TRUE",
        );
        count.bind(consumer.0).bind(window_seconds).bind(STOPPED).fetch_one(connection).await
    }

    async fn note_decision(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<()> {
        query("UPDATE handstamp.dead_letters SET asked_at = clock_timestamp() WHERE id = ANY ($1)")
            .bind(letters)
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn lock_for_replay(connection: &mut PgConnection, id: i64) -> sqlx::Result<()> {
        hold_order(connection, id).await?;
        query("SELECT FROM handstamp.dead_letters WHERE id = $1 FOR UPDATE")
            .persistent(false)
            .bind(id)
            .execute(connection)
            .await
            .map(drop)
    }

    async fn close(connection: &mut PgConnection, id: i64, outcome: &str) -> sqlx::Result<bool> {
        // The common case takes one statement.
        let deleted = query_scalar("SELECT handstamp.delete_stored($1)").bind(id);
        if outcome != DROPPED && deleted.fetch_one(&mut *connection).await? {
            return Ok(true);
        }
        let blocked = hold_order(connection, id).await?;
        // A stored message is deleted once it is applied.
        let done = query(
            "DELETE FROM handstamp.dead_letters WHERE id = $1 AND reason = 'stored' AND $2 <> 'dropped' AND closed_at IS NULL",
        )
        .persistent(false).bind(id)
        .bind(outcome)
        .execute(&mut *connection)
        .await?;
        let closed = query(
            "UPDATE handstamp.dead_letters SET closed_at = now(), outcome = $2, replay_at = NULL
             WHERE id = $1 AND closed_at IS NULL",
        )
        .persistent(false)
        .bind(id)
        .bind(outcome)
        .execute(&mut *connection)
        .await?;
        release_order(connection, blocked, outcome != DROPPED).await?;
        Ok(done.rows_affected() + closed.rows_affected() == 1)
    }

    async fn mark_early(
        connection: &mut PgConnection,
        id: i64,
        (entity, version): (&[u8], i64),
        error: &str,
    ) -> sqlx::Result<()> {
        let blocked = hold_order(connection, id).await?;
        query(
            "UPDATE handstamp.dead_letters
             SET reason = 'early', error = $4, entity = $2, version = $3, order_key = NULL, replay_at = NULL, taken = 0,
                 retrying_since = NULL
             WHERE id = $1 AND closed_at IS NULL",
        )
        .persistent(false).bind(id).bind(entity).bind(version).bind(error).execute(&mut *connection).await?;
        release_order(connection, blocked, true).await
    }

    async fn tally(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<ReplayProgress> {
        let rows: Vec<(bool, bool, String)> = query_as(
            "SELECT closed_at IS NOT NULL, replay_at IS NOT NULL AND (retrying_since IS NULL OR replay_error IS NULL),
                    coalesce(outcome, CASE WHEN replay_error = $2 THEN $2 ELSE reason END)
             FROM handstamp.dead_letters WHERE id = ANY ($1)",
        )
        .bind(letters)
        .bind(STOPPED)
        .fetch_all(connection)
        .await?;
        Ok(rows.into_iter().collect())
    }

    async fn replay_failed(
        connection: &mut PgConnection,
        id: i64,
        reason: Reason,
        error: &str,
        retry_in: Option<i32>,
    ) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.dead_letters SET taken = 0, replays = replays + 1, replay_error = $2,
                 replay_at = CASE WHEN replay_at IS NOT NULL THEN now() + make_interval(secs => $4::int4) END,
                 retrying_since = CASE WHEN $3 = 'failed' AND replay_at IS NOT NULL
                                       THEN coalesce(retrying_since, CASE WHEN $4 IS NOT NULL THEN now() END) END,
                 error = CASE WHEN reason IN ('early', 'blocked') THEN $2 ELSE error END,
                 reason = CASE WHEN reason IN ('early', 'blocked') OR $3 IN ('unknown', 'transaction_ended_by_handler')
                               THEN $3 ELSE reason END
             WHERE id = $1 AND closed_at IS NULL",
        )
        .persistent(false).bind(id)
        .bind(error)
        .bind(reason.as_str())
        .bind(retry_in)
        .execute(&mut *connection)
        .await?;
        query(
            "UPDATE handstamp.dead_letters behind
             SET replay_at = CASE WHEN behind.retrying_since IS NOT NULL THEN behind.replay_at END, replay_error = $2
             FROM handstamp.dead_letters failed
             WHERE failed.id = $1 AND behind.consumer = failed.consumer AND behind.order_key = failed.order_key
               AND behind.id > $1 AND behind.closed_at IS NULL AND behind.replay_at IS NOT NULL AND behind.reason <> 'stored'",
        )
        .persistent(false).bind(id)
        .bind(behind_failed(id))
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn mark_dead(
        connection: &mut PgConnection,
        id: i64,
        reason: Reason,
        error: &str,
        attempts: u32,
        retry_in: Option<i32>,
        blocks: bool,
    ) -> sqlx::Result<()> {
        let blocked = hold_order(connection, id).await?;
        query(
            "UPDATE handstamp.dead_letters
             SET reason = $2, error = $3, attempts = $4, parked_at = now(), taken = 0,
                 replay_at = now() + make_interval(secs => $5::int4), retrying_since = CASE WHEN $5 IS NOT NULL THEN now() END,
                 order_key = CASE WHEN $6 THEN order_key END
             WHERE id = $1 AND reason = 'stored' AND closed_at IS NULL",
        )
        .persistent(false)
        .bind(id)
        .bind(reason.as_str())
        .bind(error)
        .bind(i32::try_from(attempts).unwrap_or(i32::MAX))
        .bind(retry_in)
        .bind(blocks)
        .execute(&mut *connection)
        .await?;
        release_order(connection, blocked, true).await
    }

    async fn release_units(connection: &mut PgConnection, consumer: ConsumerId) -> sqlx::Result<()> {
        let parked = query_scalar(
            "SELECT id FROM handstamp.dead_letters
             WHERE consumer = $1 AND order_key < $2 AND closed_at IS NULL AND reason <> 'stored' ORDER BY order_key",
        );
        let parked: Vec<i64> = parked
            .bind(consumer.0)
            .bind(&crate::store::replays::UNIT_KEYS_END[..])
            .fetch_all(&mut *connection)
            .await?;
        for id in parked {
            let blocked = hold_order(connection, id).await?;
            let update = query("UPDATE handstamp.dead_letters SET order_key = NULL WHERE id = $1");
            update.persistent(false).bind(id).execute(&mut *connection).await?;
            release_order(connection, blocked, true).await?;
        }
        Ok(())
    }

    async fn try_later(
        connection: &mut PgConnection,
        id: i64,
        attempts: u32,
        error: &str,
        seconds: i32,
    ) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.dead_letters
             SET replay_at = now() + make_interval(secs => $2), taken = 0, attempts = $3, error = $4
             WHERE id = $1 AND closed_at IS NULL AND replay_at IS NOT NULL",
        )
        .persistent(false)
        .bind(id)
        .bind(f64::from(seconds))
        .bind(i32::try_from(attempts).unwrap_or(i32::MAX))
        .bind(error)
        .execute(connection)
        .await?;
        Ok(())
    }
}

/// Locks the blocked message key of an open dead letter, if it has one, against workers that park behind it.
async fn hold_order(connection: &mut PgConnection, id: i64) -> sqlx::Result<Option<(i16, Vec<u8>)>> {
    let order: Option<(i16, Option<Vec<u8>>)> = query_as(
        "SELECT consumer, order_key FROM handstamp.dead_letters WHERE id = $1 AND closed_at IS NULL",
    )
    .persistent(false)
    .bind(id)
    .fetch_optional(&mut *connection)
    .await?;
    let Some((consumer, Some(order_key))) = order else { return Ok(None) };
    Ok(Postgres::is_blocked(connection, ConsumerId(consumer), &order_key)
        .await?
        .then_some((consumer, order_key)))
}

/// Unblocks a message key that has no open dead letter left.
async fn release_order(
    connection: &mut PgConnection,
    blocked: Option<(i16, Vec<u8>)>,
    replay_next: bool,
) -> sqlx::Result<()> {
    let Some((consumer, order_key)) = blocked else { return Ok(()) };
    Postgres::unblock_if_unused(connection, ConsumerId(consumer), &order_key).await?;
    // Schedule the next blocked dead letter, even if it was parked after the replay was requested.
    query(
        "UPDATE handstamp.dead_letters SET replay_at = now(), replay_error = NULL, taken = 0
         WHERE id = (SELECT min(id) FROM handstamp.dead_letters
                     WHERE consumer = $1 AND order_key = $2 AND closed_at IS NULL)
           AND reason = 'blocked' AND replay_at IS NULL AND $3 AND replay_error IS DISTINCT FROM $4",
    )
    .bind(consumer)
    .bind(&order_key)
    .bind(replay_next)
    .bind(STOPPED)
    .execute(connection)
    .await?;
    Ok(())
}
