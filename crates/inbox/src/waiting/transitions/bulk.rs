//! Stores a batch of messages with one statement, on PostgreSQL.

use sqlx::PgConnection;

use crate::db::schema::{query, query_scalar};
use crate::waiting::NewDeadLetter;

pub(crate) async fn store_all(
    connection: &mut PgConnection,
    letters: &[NewDeadLetter<'_>],
) -> sqlx::Result<bool> {
    fn column<'a, T>(letters: &[NewDeadLetter<'a>], value: impl Fn(&NewDeadLetter<'a>) -> T) -> Vec<T> {
        letters.iter().map(value).collect()
    }
    let [first, _, ..] = letters else { return Ok(false) };
    let partition = first.position.map(|(partition, _)| partition);
    let ids: Vec<i64> = query_scalar(
        r#"INSERT INTO handstamp.dead_letters
               (consumer, reason, error, attempts, replay_at, topic, source, cluster, topic_id, partition, "offset",
                payload_digest, event_key, message_key, payload, headers, timestamp_ms, order_key, message_id, unit, turn)
           SELECT $1, 'stored', '', 0, now(), $2, $3, *
           FROM unnest($4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17)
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
    .bind(column(letters, |letter| letter.unit))
    .bind(column(letters, NewDeadLetter::turn))
    .fetch_all(&mut *connection)
    .await?;
    if ids.len() == letters.len() {
        return Ok(true);
    }
    // Ids give the order, so a message that replaces a closed row must be inserted before its successors.
    let undo = query("DELETE FROM handstamp.dead_letters WHERE id = ANY ($1)");
    undo.persistent(false).bind(ids).execute(connection).await.map(|_| false)
}
