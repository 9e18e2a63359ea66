//! Writes that leave a row's state as it is.

use crate::db::{ConsumerId, Fragments, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;
use handstamp_core::partition::TrackedPartition;

/// Sets the topic id `$4` in the rows of a consumer, topic and cluster that have the id `$5`.
pub(crate) const ADOPT_TOPIC_ID: &str = "
    UPDATE handstamp.dead_letters SET topic_id = $4 WHERE consumer = $1 AND topic = $2 AND cluster = $3 AND topic_id = $5";

/// Clears a row's contents. `handstamp.close_held` has a copy.
pub(super) const ERASE: Fragments = &[(
    "erase",
    "erased_at = {now}, payload = NULL, headers = {bytes }, message_key = NULL, message_id = NULL, turn = NULL,
     tenant = NULL, timer_name = NULL, error = 'erased', replay_error = NULL, relay_error = NULL",
)];

/// Clears the closed rows among `ids` in an open transaction, and returns those that it changed.
pub(crate) async fn erase<DB: TransactionStore>(
    connection: &mut DB::Connection,
    ids: &[i64],
) -> Result<Vec<i64>, Failure> {
    // `payload_digest` stays. A worker that parks the message again finds this row by it in two statements, and would
    // store nothing if it changed in between. `IS TRUE` keeps the planner on the primary key.
    let mut cleared: Vec<i64> = sql(expand!(
        "
        UPDATE handstamp.dead_letters SET {erase}
        WHERE id {in $1} AND (closed_at IS NOT NULL AND erased_at IS NULL) IS TRUE
        RETURNING id",
        ERASE
    ))
    .persistent(false)
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>("erasing dead letters")
    .await?;
    cleared.sort_unstable();
    Ok(cleared)
}

/// Records which dead letters were forwarded to Kafka, and which were refused.
pub(crate) async fn record_copies<DB: TransactionStore>(
    connection: &mut DB::Connection,
    copied: &[i64],
    refusals: &[Refusal],
) -> Result<(), Failure> {
    let step = "marking dead letters as copied";
    sql("
        UPDATE handstamp.dead_letters SET relayed_at = {now}, relay_error = NULL WHERE id {in $1}")
    .bind_list(copied)
    .execute(connection)
    .timed::<DB>(step)
    .await?;
    for refusal in refusals {
        sql("
            UPDATE handstamp.dead_letters SET relay_error = $2, relay_at = {now + $3} WHERE id = $1")
        .bind(refusal.letter)
        .bind(&refusal.error)
        .bind(f64::from(refusal.retry_in_seconds))
        .execute(connection)
        .timed::<DB>(step)
        .await?;
    }
    Ok(())
}

/// Stores the key under which an operator finds the external call of a row.
pub(crate) async fn set_event_key<DB: TransactionStore>(
    connection: &mut DB::Connection,
    id: i64,
    key: &[u8],
) -> sqlx::Result<()> {
    let update = sql("UPDATE handstamp.dead_letters SET event_key = $2 WHERE id = $1").persistent(false);
    update.bind(id).bind(key).execute(connection).await.map(drop)
}

/// Detaches a partition's rows from the offsets from `log_end` on.
pub(crate) async fn detach<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
    log_end: i64,
) -> Result<(), Failure> {
    sql(r#"
        UPDATE handstamp.dead_letters AS d SET cluster = d.cluster || ' before reset ' || p.incarnation
        FROM handstamp.progress p
        WHERE p.consumer = $1 AND p.topic = $2 AND p.partition = $3 AND d.consumer = $1 AND d.topic = $2
          AND d.partition = $3 AND d.cluster = $4 AND d.topic_id = $5 AND d."offset" >= $6"#)
    .bind(consumer.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .bind(log_end)
    .execute(connection)
    .timed::<DB>("resetting the progress")
    .await
    .map(drop)
}

/// A dead letter that could not be forwarded, for a reason other than a transport failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The dead letter's id.
    pub letter: i64,
    pub error: String,
    /// The retry delay in seconds.
    pub retry_in_seconds: i32,
}
