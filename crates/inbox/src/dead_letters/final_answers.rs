//! The rows of events that ended unapplied: those that a handler rejected or an operator dropped.
//!
//! Such an event leaves no key in the inbox, so no program can take it for applied. Each claim looks for its row instead.

use sqlx::Pool;

use crate::db::{ConsumerId, Dialect, Fragments, FromRow, Row, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use crate::transaction::claim::IS_FINAL;
use crate::waiting::job_state::JOB_STATE;
use crate::waiting::{ROW, WaitingRow};

const STEP: &str = "looking for rejected and dropped messages";

const FINAL: Fragments = &[
    ("is_final", IS_FINAL),
    // Only an operator's decision or the rules of external calls make such a row run.
    ("is_decided", "('rejected', 'resent', 'unknown', 'transaction_ended_by_handler')"),
];

/// The row of an event's final answer.
pub(crate) struct FinalRow {
    pub(crate) row: WaitingRow,
    /// See [`digest`](crate::waiting::digest). It outlasts an erasure. Release 0.2 stored none for a Kafka record.
    pub(crate) digest: Option<Vec<u8>>,
}

impl FromRow for FinalRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { row: WaitingRow::from_row(row)?, digest: row.get("payload_digest")? })
    }
}

/// Returns an event key's final answers, unless an operator has decided to run the waiting row `own`.
///
/// A producer can send any number of events with one key, so this returns only the latest and those with this digest.
pub(crate) async fn of_key<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    key: &[u8],
    digest: &[u8],
    own: Option<i64>,
) -> Result<Vec<FinalRow>, Failure> {
    sql(expand!(
        "SELECT d.payload_digest, d.payload, {other_columns}
         WHERE d.id IN (SELECT id FROM handstamp.dead_letters WHERE consumer = $1 AND event_key = $2 AND {is_final}
                        ORDER BY (payload_digest = $3) IS TRUE DESC, id DESC LIMIT 100)
           AND d.id IS DISTINCT FROM $4
           AND NOT EXISTS (SELECT 1 FROM handstamp.dead_letters own
                           WHERE id = $4 AND (reason IN {is_decided} OR reason <> 'blocked' AND asked_at >= d.closed_at))",
        ROW,
        FINAL
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(key)
    .bind(digest)
    .bind(own)
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await
}

/// Returns whether a row arrived before every final answer for its event key.
pub(crate) async fn is_original<DB: TransactionStore>(pool: &Pool<DB>, id: i64) -> Result<bool, Failure> {
    sql(expand!(
        "SELECT ((SELECT min(id + 0) FROM handstamp.dead_letters
                  WHERE consumer = own.consumer AND event_key = own.event_key AND {is_final}) > own.id) IS TRUE
         FROM handstamp.dead_letters own WHERE own.id = $1",
        FINAL
    ))
    .persistent(false)
    .bind(id)
    .fetch_optional(&mut *acquire(pool).await?)
    .timed::<DB>(STEP)
    .await
    .map(Option::unwrap_or_default)
}

/// Returns whether an event key has a call that may have taken effect, unless an operator has decided to run `own`.
pub(crate) async fn has_call<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    key: &[u8],
    own: Option<i64>,
) -> Result<bool, Failure> {
    sql(expand!(
        "SELECT EXISTS (SELECT 1 FROM handstamp.leases WHERE consumer = $1 AND event_key = $2 AND (open_calls > 0 OR confirmed))
                AND NOT EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE id = $3 AND reason IN {is_decided})",
        FINAL
    ))
    .persistent(false)
    .bind(consumer.0)
    .bind(key)
    .bind(own)
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await
}

/// Returns whether one of these event keys is applied, has a final answer, or has a call.
pub(crate) async fn is_any_known<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    keys: &[&[u8]],
) -> Result<bool, Failure> {
    const SELECT: &str = "
        SELECT EXISTS (SELECT 1 FROM handstamp.inbox WHERE consumer = $1 AND key {among})
            OR EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND event_key {among} AND {is_final})
            OR EXISTS (SELECT 1 FROM handstamp.leases WHERE consumer = $1 AND event_key {among})";
    sql(expand!(SELECT, FINAL, &[("among", "= ANY (ARRAY (SELECT decode(unnest($2::text[]), 'hex')))")]))
        .sqlite(expand!(SELECT, FINAL, &[("among", "IN (SELECT unhex(value) FROM json_each($2))")]))
        .bind(consumer.0)
        .bind_list(keys.iter().map(hex::encode).collect::<Vec<_>>())
        .fetch_one(connection)
        .timed::<DB>(STEP)
        .await
}

/// Returns the open rows that repeat one of these byte for byte, and arrived after it. A job has rules of its own.
///
/// A `CloudEvent`'s headers count too. Only a handler knows which other differences do not. It parks such a copy when that is due.
pub(super) async fn later_copies<DB: Dialect>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<Vec<i64>, Failure> {
    sql(expand!(
        "SELECT DISTINCT d.id FROM handstamp.dead_letters given
         JOIN handstamp.dead_letters d ON d.consumer = given.consumer AND d.event_key = given.event_key AND d.id > given.id
         WHERE given.id {in $1} AND d.closed_at IS NULL AND d.reason NOT IN ('unknown', 'transaction_ended_by_handler')
           AND d.payload IS NOT DISTINCT FROM given.payload AND d.message_key IS NOT DISTINCT FROM given.message_key
           AND (d.tenant IS NOT DISTINCT FROM given.tenant OR d.headers = given.headers)
           AND (d.headers = given.headers
                OR d.consumer NOT IN (SELECT id FROM handstamp.consumers WHERE key_definition LIKE '%cloudevents%'))
           AND {is_job} IS NOT TRUE",
        JOB_STATE
    ))
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(STEP)
    .await
}
