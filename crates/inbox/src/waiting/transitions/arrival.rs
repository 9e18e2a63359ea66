//! A message gets a row, or is parked again while it has one.

use crate::db::sql;
use crate::transaction::TransactionStore;
use crate::waiting::NewRow;

/// Inserts a row unless the message already has one. Returns the id of a new row.
pub(crate) async fn insert<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> sqlx::Result<Option<i64>> {
    let (partition, offset) = row.position.unzip();
    let (entity, version) = row.sequence.unzip();
    let digest = row.stored_digest();
    let written: Vec<i64> = sql(r#"
        INSERT INTO handstamp.dead_letters
            (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", source,
             payload_digest, event_key, message_key, payload, headers, timestamp_ms,
             order_key, entity, version, replay_at, message_id, retrying_since, unit, turn, failed_build, tenant)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19,
                {now + $20::int4}, $21, CASE WHEN $22 THEN {now} END, $23, $24, $25, $26)
        ON CONFLICT DO NOTHING RETURNING id"#)
    .bind(row.consumer.0)
    .bind(row.reason.as_str())
    .bind(row.error)
    .bind(i32::try_from(row.attempts).unwrap_or(i32::MAX))
    .bind(partition.map(|partition| &*partition.cluster))
    .bind(partition.map(|partition| &*partition.topic))
    .bind(partition.map(|partition| partition.topic_id))
    .bind(partition.map(|partition| partition.partition))
    .bind(offset)
    .bind(partition.is_none().then_some(row.source))
    .bind(digest.as_ref().map(<[u8; 32]>::as_slice))
    .bind(row.key)
    .bind(row.message.key())
    .bind(row.message.payload())
    .bind(row.message.headers().as_encoded())
    .bind(row.message.timestamp())
    .bind(row.order_key)
    .bind(entity)
    .bind(version)
    .bind(row.due_in())
    .bind(row.message.id().map(str::as_bytes))
    .bind(row.is_retrying())
    .bind(row.unit)
    .bind(row.key_hash())
    .bind(row.failed_build.map(|build| build.0))
    .bind(row.tenant)
    .fetch_all(connection)
    .await?;
    Ok(written.first().copied())
}

/// Deletes the message's row if it is closed. Returns whether it was deleted.
pub(crate) async fn remove_closed<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> sqlx::Result<bool> {
    let delete = match row.position {
        Some((partition, offset)) => sql(r#"
            DELETE FROM handstamp.dead_letters
            WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5
              AND "offset" = $6
              AND closed_at IS NOT NULL"#)
        .bind(row.consumer.0)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(offset),
        None => sql(r#"
            DELETE FROM handstamp.dead_letters
            WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL
              AND closed_at IS NOT NULL"#)
        .bind(row.consumer.0)
        .bind(row.source)
        .bind(row.digest().as_slice()),
    };
    Ok(delete.persistent(false).execute(connection).await? == 1)
}

/// Sets the order key, entity and version of the message's open row, where they are missing. A stored message
/// has them already, and its running handler may hold the row.
pub(crate) async fn complete_order<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> sqlx::Result<()> {
    let (entity, version) = row.sequence.unzip();
    let update = match row.position {
        Some((partition, offset)) => sql(r#"
            UPDATE handstamp.dead_letters
            SET order_key = coalesce(order_key, $7), entity = coalesce(entity, $8),
                version = coalesce(version, $9),
                gained_order_key = gained_order_key OR (order_key IS NULL AND $7 IS NOT NULL)
            WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5
              AND "offset" = $6
              AND closed_at IS NULL AND reason <> 'stored'"#)
        .bind(row.consumer.0)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(offset)
        .bind(row.order_key)
        .bind(entity)
        .bind(version),
        None => sql(r#"
            UPDATE handstamp.dead_letters
            SET order_key = coalesce(order_key, $4), entity = coalesce(entity, $5),
                version = coalesce(version, $6),
                gained_order_key = gained_order_key OR (order_key IS NULL AND $4 IS NOT NULL)
            WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL
              AND closed_at IS NULL
              AND reason <> 'stored'"#)
        .bind(row.consumer.0)
        .bind(row.source)
        .bind(row.digest().as_slice())
        .bind(row.order_key)
        .bind(entity)
        .bind(version),
    };
    update.persistent(false).execute(connection).await.map(drop)
}

/// Stops the retries of a row whose handler has ended its transaction.
pub(crate) async fn put_in_doubt<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
    row: &NewRow<'_>,
) -> sqlx::Result<()> {
    sql("
        UPDATE handstamp.dead_letters SET reason = $2, error = $3, replay_at = NULL, retrying_since = NULL, failed_build = NULL,
            was_stored = was_stored OR reason = 'stored'
        WHERE id = $1")
    .persistent(false)
    .bind(id)
    .bind(row.reason.as_str())
    .bind(row.error)
    .execute(connection)
    .await
    .map(drop)
}
