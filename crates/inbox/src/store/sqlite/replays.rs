use sqlx::{Sqlite, SqliteConnection};

use super::dead_letters::{json, selected};
use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::{DeadLetterStore as _, Reason, Selection};
use crate::store::replays::{
    CLOSED_BY_RESENDING, DROPPED, ReplayCandidate, ReplayProgress, ReplayStore, STOPPED, behind_failed,
};

impl ReplayStore for Sqlite {
    async fn has_unscheduled_early(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
    ) -> sqlx::Result<bool> {
        sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp_dead_letters
                            WHERE consumer = ?1 AND reason = 'early' AND closed_at IS NULL AND replay_at IS NULL)",
        )
        .bind(consumer.0).fetch_one(connection).await
    }

    async fn has_stored(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        source: &str,
    ) -> sqlx::Result<bool> {
        let exists = sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp_dead_letters d
                            WHERE consumer = ?1 AND source = ?2 AND reason = 'stored'
                              AND replay_at IS NOT NULL AND closed_at IS NULL AND order_key IS NOT NULL
                              AND NOT EXISTS (SELECT 1 FROM handstamp_blocked b
                                              WHERE b.consumer = d.consumer AND b.order_key = d.order_key))",
        );
        exists.bind(consumer.0).bind(source).fetch_one(connection).await
    }

    async fn stored_partitions(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<Vec<i32>> {
        sqlx::query_scalar(
            "SELECT DISTINCT partition FROM handstamp_dead_letters
             WHERE consumer = ?1 AND topic = ?2 AND reason = 'stored' AND replay_at IS NOT NULL AND closed_at IS NULL",
        )
        .bind(consumer.0).bind(topic).fetch_all(connection).await
    }

    async fn selected(connection: &mut SqliteConnection, selection: &Selection) -> sqlx::Result<Vec<i64>> {
        sqlx::query_scalar(concat!(
            "SELECT d.id FROM handstamp_dead_letters d JOIN handstamp_consumers c ON c.id = d.consumer WHERE ",
            selected!(),
            " AND d.closed_at IS NULL ORDER BY d.id"
        ))
        .bind(json(selection.letters.iter().copied()))
        .bind(&selection.consumer)
        .bind(&selection.reason)
        .bind(&selection.topic)
        .fetch_all(connection)
        .await
    }

    async fn standing(
        connection: &mut SqliteConnection,
        letters: &[i64],
    ) -> sqlx::Result<Vec<ReplayCandidate>> {
        let rows: Vec<(i64, i16, Option<Vec<u8>>, String)> = sqlx::query_as(
            "WITH asked AS (
                 SELECT id, consumer, order_key FROM handstamp_dead_letters WHERE id IN (SELECT value FROM json_each(?1)) AND closed_at IS NULL
             )
             SELECT id, consumer, order_key, reason FROM handstamp_dead_letters
             WHERE closed_at IS NULL
               AND (id IN (SELECT id FROM asked)
                    OR (consumer, order_key) IN (SELECT consumer, order_key FROM asked WHERE order_key IS NOT NULL))
             ORDER BY id",
        )
        .bind(json(letters.iter().copied()))
        .fetch_all(connection)
        .await?;
        Ok(rows.into_iter().map(ReplayCandidate::from).collect())
    }

    async fn applied_since(
        connection: &mut SqliteConnection,
        consumers: &[ConsumerId],
    ) -> sqlx::Result<Vec<i64>> {
        let reasons = serde_json::Value::from(CLOSED_BY_RESENDING.map(Reason::as_str).to_vec());
        sqlx::query_scalar(
            "SELECT d.id FROM handstamp_dead_letters d
             WHERE d.consumer IN (SELECT value FROM json_each(?1)) AND d.closed_at IS NULL
               AND CASE WHEN d.retrying_since IS NULL THEN d.replay_at IS NULL AND d.replays = 0 ELSE d.taken = 0 END
               AND d.reason IN (SELECT value FROM json_each(?2)) AND d.reason <> 'stored' AND d.event_key IS NOT NULL
               AND EXISTS (SELECT 1 FROM handstamp_inbox i
                           WHERE i.consumer = d.consumer AND i.key = d.event_key
                             AND i.at > unixepoch() - 1577836800 - 3600)
             ORDER BY d.id LIMIT 1000",
        )
        .bind(json(consumers.iter().map(|consumer| i64::from(consumer.0))))
        .bind(reasons.to_string())
        .fetch_all(connection)
        .await
    }

    async fn request_replays(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE handstamp_dead_letters SET replay_at = unixepoch(), replay_error = NULL, taken = 0
             WHERE id IN (SELECT value FROM json_each(?1)) AND closed_at IS NULL",
        )
        .bind(json(letters.iter().copied()))
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn schedule_replays(
        connection: &mut SqliteConnection,
        schedule: &[(i64, i32)],
    ) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE handstamp_dead_letters AS d
             SET replay_at = unixepoch() + (due.value ->> 1), replay_error = NULL, taken = 0
             FROM json_each(?1) AS due WHERE d.id = due.value ->> 0 AND d.closed_at IS NULL",
        )
        .bind(serde_json::json!(schedule).to_string())
        .execute(connection)
        .await
        .map(drop)
    }

    async fn cancellable(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<Vec<i64>> {
        sqlx::query_scalar(
            "WITH scheduled AS (
                 SELECT id, consumer, order_key FROM handstamp_dead_letters
                 WHERE id IN (SELECT value FROM json_each(?1)) AND closed_at IS NULL AND replay_at IS NOT NULL
                   AND reason NOT IN ('stored', 'early')
             )
             SELECT id FROM scheduled
             UNION
             SELECT d.id FROM handstamp_dead_letters d
             JOIN (SELECT consumer, order_key, min(id) AS id FROM scheduled GROUP BY consumer, order_key) AS head
               ON d.consumer = head.consumer AND d.order_key = head.order_key AND d.id > head.id
             WHERE d.closed_at IS NULL AND d.reason NOT IN ('stored', 'early')
               AND (d.replay_at IS NOT NULL OR (d.reason = 'blocked' AND d.replay_error IS NOT ?2))",
        ).bind(json(letters.iter().copied())).bind(STOPPED).fetch_all(connection).await
    }

    async fn stop_replays(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<Vec<i64>> {
        sqlx::query_scalar(
            "UPDATE handstamp_dead_letters SET replay_at = NULL, replay_error = ?2, asked_at = NULL, taken = 0,
                 retrying_since = NULL
             WHERE id IN (SELECT value FROM json_each(?1)) AND closed_at IS NULL RETURNING id",
        ).bind(json(letters.iter().copied())).bind(STOPPED).fetch_all(connection).await
    }

    async fn retry_now(connection: &mut SqliteConnection, consumer: ConsumerId) -> sqlx::Result<()> {
        let update = sqlx::query(
            "UPDATE handstamp_dead_letters SET replay_at = unixepoch()
             WHERE consumer = ?1 AND closed_at IS NULL AND replay_at > unixepoch() AND taken = 0
               AND retrying_since IS NOT NULL AND replay_error IS NOT NULL",
        );
        update.bind(consumer.0).execute(connection).await.map(drop)
    }

    async fn resume_retries(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        window_seconds: i32,
    ) -> sqlx::Result<i64> {
        let unscheduled = sqlx::query_as(
            "SELECT json_group_array(id) FILTER (WHERE is_dropped), count(*) FILTER (WHERE is_dropped IS NOT TRUE)
             FROM (SELECT id, retrying_since > unixepoch() - ?2 AND replay_error IS NOT ?3 AS is_dropped
                   FROM handstamp_dead_letters
                   WHERE consumer = ?1 AND closed_at IS NULL AND replay_at IS NULL AND reason = 'failed'
                     AND reason <> 'stored' AND event_key IS NOT NULL)",
        );
        let (dropped, count): (String, i64) = unscheduled
            .bind(consumer.0)
            .bind(window_seconds)
            .bind(STOPPED)
            .fetch_one(&mut *connection)
            .await?;
        // An UPDATE would wait for the write lock even if it matched nothing.
        if dropped != "[]" {
            let resume = sqlx::query(
                "UPDATE handstamp_dead_letters SET replay_at = unixepoch()
                 WHERE id IN (SELECT value FROM json_each(?1))
                   AND closed_at IS NULL AND replay_at IS NULL AND retrying_since IS NOT NULL",
            );
            resume.bind(dropped).execute(connection).await?;
        }
        Ok(count)
    }

    async fn note_decision(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<()> {
        sqlx::query("UPDATE handstamp_dead_letters SET asked_at = CAST(unixepoch('subsec') * 1000 AS INTEGER) WHERE id IN (SELECT value FROM json_each(?1))")
            .bind(json(letters.iter().copied()))
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn close(connection: &mut SqliteConnection, id: i64, outcome: &str) -> sqlx::Result<bool> {
        let blocked = hold_order(connection, id).await?;
        // A stored message is deleted once it is applied.
        let done = sqlx::query(
            "DELETE FROM handstamp_dead_letters WHERE id = ?1 AND reason = 'stored' AND ?2 <> 'dropped' AND closed_at IS NULL",
        )
        .bind(id)
        .bind(outcome)
        .execute(&mut *connection)
        .await?;
        let closed = sqlx::query(
            "UPDATE handstamp_dead_letters SET closed_at = unixepoch(), outcome = ?2, replay_at = NULL
             WHERE id = ?1 AND closed_at IS NULL",
        )
        .bind(id)
        .bind(outcome)
        .execute(&mut *connection)
        .await?;
        release_order(connection, blocked, outcome != DROPPED).await?;
        Ok(done.rows_affected() + closed.rows_affected() == 1)
    }

    async fn mark_early(
        connection: &mut SqliteConnection,
        id: i64,
        (entity, version): (&[u8], i64),
        error: &str,
    ) -> sqlx::Result<()> {
        let blocked = hold_order(connection, id).await?;
        sqlx::query(
            "UPDATE handstamp_dead_letters
             SET reason = 'early', error = ?4, entity = ?2, version = ?3, order_key = NULL, replay_at = NULL, taken = 0,
                 retrying_since = NULL
             WHERE id = ?1 AND closed_at IS NULL",
        )
        .bind(id).bind(entity).bind(version).bind(error).execute(&mut *connection).await?;
        release_order(connection, blocked, true).await
    }

    async fn tally(connection: &mut SqliteConnection, letters: &[i64]) -> sqlx::Result<ReplayProgress> {
        let rows: Vec<(bool, bool, String)> = sqlx::query_as(
            "SELECT closed_at IS NOT NULL, replay_at IS NOT NULL AND (retrying_since IS NULL OR replay_error IS NULL),
                    coalesce(outcome, CASE WHEN replay_error = ?2 THEN ?2 ELSE reason END)
             FROM handstamp_dead_letters WHERE id IN (SELECT value FROM json_each(?1))",
        )
        .bind(json(letters.iter().copied()))
        .bind(STOPPED)
        .fetch_all(connection)
        .await?;
        Ok(rows.into_iter().collect())
    }

    async fn replay_failed(
        connection: &mut SqliteConnection,
        id: i64,
        reason: Reason,
        error: &str,
        retry_in: Option<i32>,
    ) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE handstamp_dead_letters SET taken = 0, replays = replays + 1, replay_error = ?2,
                 replay_at = CASE WHEN replay_at IS NOT NULL THEN unixepoch() + ?4 END,
                 retrying_since = CASE WHEN ?3 = 'failed' AND replay_at IS NOT NULL
                                       THEN coalesce(retrying_since, CASE WHEN ?4 IS NOT NULL THEN unixepoch() END) END,
                 error = CASE WHEN reason IN ('early', 'blocked') THEN ?2 ELSE error END,
                 reason = CASE WHEN reason IN ('early', 'blocked') OR ?3 IN ('unknown', 'transaction_ended_by_handler')
                               THEN ?3 ELSE reason END
             WHERE id = ?1 AND closed_at IS NULL",
        )
        .bind(id)
        .bind(error)
        .bind(reason.as_str())
        .bind(retry_in)
        .execute(&mut *connection)
        .await?;
        sqlx::query(
            "UPDATE handstamp_dead_letters AS behind
             SET replay_at = CASE WHEN behind.retrying_since IS NOT NULL THEN behind.replay_at END, replay_error = ?2
             FROM handstamp_dead_letters AS failed
             WHERE failed.id = ?1 AND behind.consumer = failed.consumer AND behind.order_key = failed.order_key
               AND behind.id > ?1 AND behind.closed_at IS NULL AND behind.replay_at IS NOT NULL AND behind.reason <> 'stored'",
        )
        .bind(id)
        .bind(behind_failed(id))
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn mark_dead(
        connection: &mut SqliteConnection,
        id: i64,
        reason: Reason,
        error: &str,
        attempts: u32,
        retry_in: Option<i32>,
        blocks: bool,
    ) -> sqlx::Result<()> {
        let blocked = hold_order(connection, id).await?;
        sqlx::query(
            "UPDATE handstamp_dead_letters
             SET reason = ?2, error = ?3, attempts = ?4, parked_at = unixepoch(), taken = 0,
                 replay_at = unixepoch() + ?5, retrying_since = CASE WHEN ?5 IS NOT NULL THEN unixepoch() END,
                 order_key = CASE WHEN ?6 THEN order_key END
             WHERE id = ?1 AND reason = 'stored' AND closed_at IS NULL",
        )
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

    async fn release_units(connection: &mut SqliteConnection, consumer: ConsumerId) -> sqlx::Result<()> {
        let parked = sqlx::query_scalar(
            "SELECT id FROM handstamp_dead_letters
             WHERE consumer = ?1 AND order_key < ?2 AND closed_at IS NULL AND reason <> 'stored' ORDER BY order_key",
        );
        let parked: Vec<i64> = parked
            .bind(consumer.0)
            .bind(&crate::store::replays::UNIT_KEYS_END[..])
            .fetch_all(&mut *connection)
            .await?;
        for id in parked {
            let blocked = hold_order(connection, id).await?;
            let update = sqlx::query("UPDATE handstamp_dead_letters SET order_key = NULL WHERE id = ?1");
            update.bind(id).execute(&mut *connection).await?;
            release_order(connection, blocked, true).await?;
        }
        Ok(())
    }

    async fn try_later(
        connection: &mut SqliteConnection,
        id: i64,
        attempts: u32,
        error: &str,
        seconds: i32,
    ) -> sqlx::Result<()> {
        sqlx::query(
            "UPDATE handstamp_dead_letters SET replay_at = unixepoch() + ?2, taken = 0, attempts = ?3, error = ?4
             WHERE id = ?1 AND closed_at IS NULL AND replay_at IS NOT NULL",
        )
        .bind(id)
        .bind(seconds)
        .bind(i32::try_from(attempts).unwrap_or(i32::MAX))
        .bind(error)
        .execute(connection)
        .await?;
        Ok(())
    }
}

/// Locks the blocked message key of an open dead letter, if it has one, against workers that park behind it.
async fn hold_order(connection: &mut SqliteConnection, id: i64) -> sqlx::Result<Option<(i16, Vec<u8>)>> {
    let order: Option<(i16, Option<Vec<u8>>)> = sqlx::query_as(
        "SELECT consumer, order_key FROM handstamp_dead_letters WHERE id = ?1 AND closed_at IS NULL",
    )
    .bind(id)
    .fetch_optional(&mut *connection)
    .await?;
    let Some((consumer, Some(order_key))) = order else { return Ok(None) };
    Ok(Sqlite::is_blocked(connection, ConsumerId(consumer), &order_key)
        .await?
        .then_some((consumer, order_key)))
}

/// Unblocks a message key that has no open dead letter left.
async fn release_order(
    connection: &mut SqliteConnection,
    blocked: Option<(i16, Vec<u8>)>,
    replay_next: bool,
) -> sqlx::Result<()> {
    let Some((consumer, order_key)) = blocked else { return Ok(()) };
    Sqlite::unblock_if_unused(connection, ConsumerId(consumer), &order_key).await?;
    // Schedule the next blocked dead letter, even if it was parked after the replay was requested.
    sqlx::query(
        "UPDATE handstamp_dead_letters SET replay_at = unixepoch(), replay_error = NULL, taken = 0
         WHERE id = (SELECT min(id) FROM handstamp_dead_letters
                     WHERE consumer = ?1 AND order_key = ?2 AND closed_at IS NULL)
           AND reason = 'blocked' AND replay_at IS NULL AND ?3 AND replay_error IS NOT ?4",
    )
    .bind(consumer)
    .bind(&order_key)
    .bind(replay_next)
    .bind(STOPPED)
    .execute(connection)
    .await?;
    Ok(())
}
