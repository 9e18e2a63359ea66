//! Stores a batch of messages with one statement, on PostgreSQL.

use crate::db::{Dialect, Syntax, sql};
use crate::waiting::NewRow;

/// Inserts stored messages of one consumer and source, in order. Inserts none and returns `false` if one of them
/// already has a row, or the database has no faster way than `park`.
pub(crate) async fn store_all<DB: Dialect>(
    connection: &mut DB::Connection,
    rows: &[NewRow<'_>],
) -> sqlx::Result<bool> {
    fn column<'a, T>(rows: &[NewRow<'a>], value: impl Fn(&NewRow<'a>) -> T) -> Vec<T> {
        rows.iter().map(value).collect()
    }
    let ([first, _, ..], Syntax::Postgres) = (rows, DB::SYNTAX) else { return Ok(false) };
    let partition = first.position.map(|(partition, _)| partition);
    let ids: Vec<i64> = sql(
        r#"INSERT INTO handstamp.dead_letters
               (consumer, reason, error, attempts, replay_at, topic, source, cluster, topic_id, partition, "offset",
                payload_digest, event_key, message_key, payload, headers, timestamp_ms, order_key, message_id, unit, turn,
                tenant)
           SELECT $1, 'stored', '', 0, now(), $2, $3, *
           FROM unnest($4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18)
           ON CONFLICT DO NOTHING RETURNING id"#,
    )
    .bind(first.consumer.0)
    .bind(partition.map(|partition| &*partition.topic))
    .bind(partition.is_none().then_some(first.source))
    .bind_list(column(rows, |row| Some(&*row.position?.0.cluster)))
    .bind_list(column(rows, |row| Some(row.position?.0.topic_id)))
    .bind_list(column(rows, |row| Some(row.position?.0.partition)))
    .bind_list(column(rows, |row| row.position.map(|(_, offset)| offset)))
    .bind_list(column(rows, NewRow::stored_digest))
    .bind_list(column(rows, |row| row.key))
    .bind_list(column(rows, |row| row.message.key()))
    .bind_list(column(rows, |row| row.message.payload()))
    .bind_list(column(rows, |row| row.message.headers().as_encoded().to_vec()))
    .bind_list(column(rows, |row| row.message.timestamp()))
    .bind_list(column(rows, |row| row.order_key))
    .bind_list(column(rows, |row| row.message.id().map(str::as_bytes)))
    .bind_list(column(rows, |row| row.unit))
    .bind_list(column(rows, NewRow::key_hash))
    .bind_list(column(rows, |row| row.tenant))
    .fetch_all(&mut *connection)
    .await?;
    if ids.len() == rows.len() {
        return Ok(true);
    }
    // Ids give the order, so a message that replaces a closed row must be inserted before its successors.
    let undo = sql("DELETE FROM handstamp.dead_letters WHERE id = ANY ($1)");
    undo.persistent(false).bind_list(ids).execute(connection).await.map(|_| false)
}
