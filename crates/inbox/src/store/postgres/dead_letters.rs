use std::time::Duration;

use bytes::Bytes;
use sqlx::postgres::PgRow;
use sqlx::{PgConnection, Postgres, Row};

use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::{DeadLetter, DeadLetterStore, HeldState, NewDeadLetter, Refusal, Selection};
use crate::store::replays::STOPPED;
use crate::store::schema::{query, query_scalar};
use handstamp_core::message::Headers;

impl DeadLetterStore for Postgres {
    async fn park(connection: &mut PgConnection, letter: &NewDeadLetter<'_>) -> sqlx::Result<Option<i64>> {
        let (partition, offset) = letter.position.unzip();
        let (entity, version) = letter.sequence.unzip();
        let direct = partition.is_none().then(|| letter.digest());
        let written = query_scalar(
            r#"INSERT INTO handstamp.dead_letters
                   (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", source,
                    payload_digest, event_key, message_key, payload, headers, timestamp_ms,
                    order_key, entity, version, replay_at, message_id, retrying_since)
               VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19,
                       now() + make_interval(secs => $20::int4), $21, CASE WHEN $22 THEN now() END)
               ON CONFLICT DO NOTHING RETURNING id"#,
        )
        .bind(letter.consumer.0)
        .bind(letter.reason.as_str())
        .bind(letter.error)
        .bind(i32::try_from(letter.attempts).unwrap_or(i32::MAX))
        .bind(partition.map(|partition| &*partition.cluster))
        .bind(partition.map(|partition| &*partition.topic))
        .bind(partition.map(|partition| partition.topic_id))
        .bind(partition.map(|partition| partition.partition))
        .bind(offset)
        .bind(direct.map(|_| letter.source))
        .bind(direct.as_ref().map(<[u8; 32]>::as_slice))
        .bind(letter.key)
        .bind(letter.message.key())
        .bind(letter.message.payload())
        .bind(letter.message.headers().as_encoded())
        .bind(letter.message.timestamp())
        .bind(letter.order_key)
        .bind(entity)
        .bind(version)
        .bind(letter.due_in())
        .bind(letter.message.id().map(str::as_bytes))
        .bind(letter.is_retrying())
        .fetch_all(connection)
        .await?;
        Ok(written.first().copied())
    }

    async fn store_all(connection: &mut PgConnection, letters: &[NewDeadLetter<'_>]) -> sqlx::Result<bool> {
        fn column<'a, T>(letters: &[NewDeadLetter<'a>], value: impl Fn(&NewDeadLetter<'a>) -> T) -> Vec<T> {
            letters.iter().map(value).collect()
        }
        let [first, _, ..] = letters else { return Ok(false) };
        let partition = first.position.map(|(partition, _)| partition);
        let ids: Vec<i64> = query_scalar(
            r#"INSERT INTO handstamp.dead_letters
                   (consumer, reason, error, attempts, replay_at, topic, source, cluster, topic_id, partition, "offset",
                    payload_digest, event_key, message_key, payload, headers, timestamp_ms, order_key, message_id)
               SELECT $1, 'stored', '', 0, now(), $2, $3, *
               FROM unnest($4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15)
               ON CONFLICT DO NOTHING RETURNING id"#,
        )
        .bind(first.consumer.0)
        .bind(partition.map(|partition| &*partition.topic))
        .bind(partition.is_none().then_some(first.source))
        .bind(column(letters, |letter| Some(&*letter.position?.0.cluster)))
        .bind(column(letters, |letter| Some(letter.position?.0.topic_id)))
        .bind(column(letters, |letter| Some(letter.position?.0.partition)))
        .bind(column(letters, |letter| letter.position.map(|(_, offset)| offset)))
        .bind(column(letters, |letter| partition.is_none().then(|| letter.digest())))
        .bind(column(letters, |letter| letter.key))
        .bind(column(letters, |letter| letter.message.key()))
        .bind(column(letters, |letter| letter.message.payload()))
        .bind(column(letters, |letter| letter.message.headers().as_encoded().to_vec()))
        .bind(column(letters, |letter| letter.message.timestamp()))
        .bind(column(letters, |letter| letter.order_key))
        .bind(column(letters, |letter| letter.message.id().map(str::as_bytes)))
        .fetch_all(&mut *connection)
        .await?;
        if ids.len() == letters.len() {
            return Ok(true);
        }
        // Ids give the order, so a message that replaces a closed row must be inserted before its successors.
        let undo = query("DELETE FROM handstamp.dead_letters WHERE id = ANY ($1)");
        undo.persistent(false).bind(ids).execute(connection).await.map(|_| false)
    }

    async fn remove_closed(connection: &mut PgConnection, letter: &NewDeadLetter<'_>) -> sqlx::Result<bool> {
        let removed = if let Some((partition, offset)) = letter.position {
            query(
                r#"DELETE FROM handstamp.dead_letters
                   WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5 AND "offset" = $6
                     AND closed_at IS NOT NULL"#,
            )
            .bind(letter.consumer.0)
            .bind(&*partition.cluster)
            .bind(partition.topic_id)
            .bind(&*partition.topic)
            .bind(partition.partition)
            .bind(offset)
            .execute(connection)
            .await?
        } else {
            query(
                r#"DELETE FROM handstamp.dead_letters
                   WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL AND closed_at IS NOT NULL"#,
            )
            .bind(letter.consumer.0)
            .bind(letter.source)
            .bind(letter.digest().as_slice())
            .execute(connection)
            .await?
        };
        Ok(removed.rows_affected() == 1)
    }

    async fn place_letter(connection: &mut PgConnection, letter: &NewDeadLetter<'_>) -> sqlx::Result<()> {
        // A stored message has its place already, and its running handler may hold the row.
        let (entity, version) = letter.sequence.unzip();
        let Some((partition, offset)) = letter.position else {
            return query(
                r#"UPDATE handstamp.dead_letters
                   SET order_key = coalesce(order_key, $4), entity = coalesce(entity, $5), version = coalesce(version, $6)
                   WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL AND closed_at IS NULL
                     AND reason <> 'stored'"#,
            )
            .bind(letter.consumer.0)
            .bind(letter.source)
            .bind(letter.digest().as_slice())
            .bind(letter.order_key)
            .bind(entity)
            .bind(version)
            .execute(connection)
            .await
            .map(drop);
        };
        query(
            r#"UPDATE handstamp.dead_letters
               SET order_key = coalesce(order_key, $7), entity = coalesce(entity, $8), version = coalesce(version, $9)
               WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5 AND "offset" = $6
                 AND closed_at IS NULL AND reason <> 'stored'"#,
        )
        .bind(letter.consumer.0)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(offset)
        .bind(letter.order_key)
        .bind(entity)
        .bind(version)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn block(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> sqlx::Result<()> {
        // The no-op update locks an existing row, and so waits for a transaction that is about to delete it.
        query(
            "INSERT INTO handstamp.blocked AS held (consumer, order_key) VALUES ($1, $2)
             ON CONFLICT (consumer, order_key) DO UPDATE SET blocked_at = held.blocked_at",
        )
        .bind(consumer.0)
        .bind(order_key)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn is_blocked(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> sqlx::Result<bool> {
        // Unlike a row lock, an update fails a transaction whose snapshot lacks what this one parks.
        let found: Option<i32> = query_scalar("UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = $1 AND order_key = $2 RETURNING 1")
                .bind(consumer.0)
                .bind(order_key)
                .fetch_optional(connection)
                .await?;
        Ok(found.is_some())
    }

    async fn unblock_if_unused(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> sqlx::Result<()> {
        let delete = query(
            "DELETE FROM handstamp.blocked WHERE consumer = $1 AND order_key = $2
               AND NOT EXISTS (SELECT 1 FROM handstamp.dead_letters
                               WHERE consumer = $1 AND order_key = $2 AND closed_at IS NULL)",
        );
        delete.bind(consumer.0).bind(order_key).execute(connection).await.map(drop)
    }

    async fn starts_with_untried(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> sqlx::Result<bool> {
        let head = query_scalar(
            "SELECT reason = 'stored' AND attempts = 0 FROM handstamp.dead_letters
             WHERE consumer = $1 AND order_key BETWEEN $2 AND $2 AND closed_at IS NULL ORDER BY order_key, id LIMIT 1",
        );
        Ok(head.bind(consumer.0).bind(order_key).fetch_optional(connection).await? == Some(true))
    }

    async fn letters(
        connection: &mut PgConnection,
        selection: &Selection,
        limit: u32,
    ) -> sqlx::Result<Vec<DeadLetter>> {
        let rows = query(concat!(
            letters!(),
            "WHERE ",
            selected!(),
            " AND ($5 OR d.closed_at IS NULL) ORDER BY d.id DESC LIMIT $6"
        ))
        .bind(&selection.letters)
        .bind(&selection.consumer)
        .bind(&selection.reason)
        .bind(&selection.topic)
        .bind(selection.closed)
        .bind(i64::from(limit))
        .fetch_all(connection)
        .await?;
        rows.iter().map(letter).collect()
    }

    async fn letter(connection: &mut PgConnection, id: i64) -> sqlx::Result<Option<DeadLetter>> {
        let row = query(concat!(letters!(), "WHERE d.id = $1")).bind(id).fetch_optional(connection).await?;
        row.as_ref().map(letter).transpose()
    }

    async fn take_uncopied(
        connection: &mut PgConnection,
        consumers: &[ConsumerId],
        after: i64,
        limit: u32,
    ) -> sqlx::Result<Vec<DeadLetter>> {
        let rows = query(concat!(
            letters!(),
            r#"WHERE d.relayed_at IS NULL AND d.closed_at IS NULL AND d.reason <> 'stored' AND d."offset" IS NOT NULL
                 AND (d.relay_at IS NULL OR d.relay_at <= now())
                 AND d.consumer = ANY ($1) AND d.id > $2
               ORDER BY d.id LIMIT $3 FOR UPDATE OF d SKIP LOCKED"#
        ))
        .bind(consumers.iter().map(|consumer| consumer.0).collect::<Vec<_>>())
        .bind(after)
        .bind(i64::from(limit))
        .fetch_all(connection)
        .await?;
        rows.iter().map(letter).collect()
    }

    async fn mark_refused(connection: &mut PgConnection, refusal: &Refusal) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.dead_letters SET relay_error = $2, relay_at = now() + make_interval(secs => $3) WHERE id = $1",
        )
        .bind(refusal.letter)
        .bind(&refusal.error)
        .bind(f64::from(refusal.again_in))
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn mark_copied(connection: &mut PgConnection, letters: &[i64]) -> sqlx::Result<()> {
        query("UPDATE handstamp.dead_letters SET relayed_at = now(), relay_error = NULL WHERE id = ANY ($1)")
            .bind(letters)
            .execute(connection)
            .await?;
        Ok(())
    }
}

/// The SQL condition for a `Selection`, except for its `closed` field.
macro_rules! selected {
    () => {
        "($1::int8[] = '{}' OR d.id = ANY ($1)) AND ($2::text IS NULL OR c.name = $2)
               AND (d.reason = $3 OR $3::text IS NULL AND (d.reason <> 'stored' OR $1 <> '{}')) AND ($4::text IS NULL OR coalesce(d.topic, d.source) = $4)"
    };
}
pub(super) use selected;

macro_rules! letters {
    () => {
        r#"SELECT d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
                  d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.payload, d.headers, d.timestamp_ms,
                  extract(epoch FROM d.parked_at)::int8 AS parked_at,
                  extract(epoch FROM d.closed_at)::int8 AS closed_at, d.outcome,
                  extract(epoch FROM d.replay_at)::int8 AS replay_at, d.replays, d.replay_error, d.relay_error,
                  extract(epoch FROM now() - d.retrying_since)::int8 AS retried_for
           FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer
           "#
    };
}
pub(super) use letters;

pub(super) fn letter(row: &PgRow) -> sqlx::Result<DeadLetter> {
    let bytes = |column| Ok::<_, sqlx::Error>(row.try_get::<Option<Vec<u8>>, _>(column)?.map(Bytes::from));
    let mut replay_error: Option<String> = row.try_get("replay_error")?;
    let replay_stopped = replay_error.take_if(|error| error == STOPPED).is_some();
    let retried_for: Option<i64> = row.try_get("retried_for")?;
    Ok(DeadLetter {
        id: row.try_get("id")?,
        consumer: row.try_get("name")?,
        reason: row.try_get("reason")?,
        state: HeldState::of(row.try_get("reason")?),
        message_id: bytes("message_id")?.map(|id| String::from_utf8_lossy(&id).into_owned()),
        order_key: row.try_get("order_key")?,
        crashes: row.try_get::<i32, _>("taken")?.unsigned_abs(),
        error: row.try_get("error")?,
        attempts: row.try_get("attempts")?,
        topic: row.try_get("topic")?,
        topic_id: row.try_get("topic_id")?,
        partition: row.try_get("partition")?,
        offset: row.try_get("offset")?,
        source: row.try_get("source")?,
        event_key: bytes("event_key")?,
        message_key: bytes("message_key")?,
        payload: bytes("payload")?,
        headers: Headers::from_encoded(bytes("headers")?.unwrap_or_default()),
        timestamp: row.try_get("timestamp_ms")?,
        parked_at: row.try_get("parked_at")?,
        closed_at: row.try_get("closed_at")?,
        outcome: row.try_get("outcome")?,
        replay_at: row.try_get("replay_at")?,
        retried_for: retried_for.map(|seconds| Duration::from_secs(seconds.try_into().unwrap_or(0))),
        replays: row.try_get("replays")?,
        replay_error,
        replay_stopped,
        relay_error: row.try_get("relay_error")?,
    })
}
