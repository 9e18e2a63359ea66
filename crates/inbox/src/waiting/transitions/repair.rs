//! The writes of an operator's repairs.

use uuid::Uuid;

use crate::db::{ConsumerId, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use crate::waiting::job_state::IS_PERIOD;
use crate::waiting::{CORRECTED, WaitingRow};
use handstamp_core::message::Message;

/// Gives a locked dead letter another payload, and returns the id of a closed row that keeps its contents until they are erased.
///
/// `payload_digest` stays, because a redelivery finds the row by it.
pub(crate) async fn replace_payload<DB: TransactionStore>(
    connection: &mut DB::Connection,
    letter: &WaitingRow,
    payload: &[u8],
) -> Result<i64, Failure> {
    let step = "correcting a dead letter";
    // With a source of its own, the copy is never taken for a job or a broker's message. `version` has the id of
    // the corrected row, and `topic` its topic or queue, so that an erasure selects both.
    let original = sql("
        INSERT INTO handstamp.dead_letters
            (consumer, reason, error, attempts, source, payload_digest, event_key, message_key, payload, headers, timestamp_ms,
             tenant, parked_at, closed_at, outcome, version, topic)
        SELECT consumer, reason, error, attempts, $2, $3, event_key, message_key, payload, headers, timestamp_ms,
               tenant, parked_at, {now}, 'corrected', id, coalesce(topic, source)
        FROM handstamp.dead_letters WHERE id = $1
        RETURNING id")
    .persistent(false)
    .bind(letter.id)
    .bind(format!("original of dead letter {}", letter.id))
    .bind(Uuid::now_v7().as_bytes().as_slice())
    .fetch_one(connection)
    .timed::<DB>(step)
    .await?;
    let mark = Message::builder().header(CORRECTED, "true").build().headers();
    let mark = if letter.is_corrected() { &[][..] } else { mark.as_encoded() };
    // `replays` is the row's revision, so a worker that has read the old payload can neither apply nor fail it.
    sql("UPDATE handstamp.dead_letters SET payload = $2, headers = $3, replays = replays + 1 WHERE id = $1")
        .persistent(false)
        .bind(letter.id)
        .bind(payload)
        .bind([letter.headers.as_encoded(), mark].concat())
        .execute(connection)
        .timed::<DB>(step)
        .await
        .map(|_| original)
}

/// Records that later messages with these rows' keys have run, and may be running. The rows then take their units' locks.
pub(crate) async fn mark_overtaken<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<(), Failure> {
    sql("UPDATE handstamp.dead_letters SET overtaken = 1 WHERE id {in $1}")
        .persistent(false)
        .bind_list(ids)
        .execute(connection)
        .timed::<DB>("storing messages")
        .await
        .map(drop)
}

/// Moves a consumer's rows to another, except those of the ids that the other has too, and the open jobs of the timers in
/// `replaced`. Returns how many were moved.
pub(crate) async fn move_rows<DB: TransactionStore>(
    connection: &mut DB::Connection,
    from: ConsumerId,
    to: ConsumerId,
    replaced: &[String],
) -> sqlx::Result<u64> {
    // A running worker has cached a lowest id, below which it looks only for rows that have gained their order keys.
    sql(expand!("
        UPDATE handstamp.dead_letters AS d SET consumer = $2, gained_order_key = order_key IS NOT NULL
        WHERE consumer = $1 AND (timer_name {in $3} AND closed_at IS NULL AND NOT {is_period}) IS NOT TRUE
          AND NOT EXISTS (SELECT 1 FROM handstamp.dead_letters other
                          WHERE other.consumer = $2 AND other.source = 'apply' AND length(other.event_key) > 0
                            AND other.event_key = d.event_key)
          AND NOT EXISTS (SELECT 1 FROM handstamp.dead_letters other
                          WHERE other.consumer = $2 AND other.source = d.source AND other.payload_digest = d.payload_digest
                            AND other.\"offset\" IS NULL)", &[IS_PERIOD]))
    .bind(from.0)
    .bind(to.0)
    .bind_list(replaced)
    .execute(connection)
    .await
}
