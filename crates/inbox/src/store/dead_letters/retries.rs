//! The failed messages that later ones with their message key must not overtake untried.

use std::time::Duration;

use super::{DeadLetter, letters};
use crate::failure::Failure;
use crate::store::consumers::ConsumerId;
use crate::store::sql::{FromRow, Row, Timed as _, sql};
use crate::store::transaction::{HOUSEKEEPING, Transaction};
use crate::store::{Connections, Dialect, Store};
use handstamp_flow::held::Rank;

/// An open `failed` dead letter without an order key.
pub(crate) struct FailedMessage {
    pub(crate) rank: Rank,
    pub(crate) source: String,
    pub(crate) unit: Option<i32>,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) is_scheduled: bool,
}

impl FromRow for FailedMessage {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            rank: Rank { id: row.at(0)?, level: row.at(4)? },
            source: row.at(1)?,
            unit: row.at(2)?,
            key: row.at(3)?,
            is_scheduled: row.at(5)?,
        })
    }
}

/// Returns the failed messages with these message keys, up to a rank and oldest first. An empty key stands for none.
pub(crate) async fn with_keys<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    keys: &[&[u8]],
    last: Rank,
) -> Result<Vec<FailedMessage>, Failure> {
    sql("
        SELECT * FROM handstamp.failed_with_keys($1, ARRAY(SELECT decode(unnest($2::text[]), 'hex')), $3, $4) ORDER BY id")
    .sqlite(
        "SELECT id, coalesce(topic, source), coalesce(partition, unit), message_key, overtaken, replay_at IS NOT NULL
         FROM handstamp.dead_letters INDEXED BY handstamp.dead_letters_failed
         WHERE consumer = $1 AND reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
           AND (overtaken = 0 OR replay_at IS NOT NULL) AND overtaken <= $3 AND id <= $4
           AND coalesce(message_key, x'') IN (SELECT unhex(value) FROM json_each($2))
         ORDER BY id",
    )
    .bind(consumer.0).bind_list(keys.iter().map(hex::encode).collect::<Vec<_>>()).bind(last.level).bind(last.id)
    .fetch_all(connection).timed::<DB>("looking for earlier retries").await
}

/// Returns those of `ids` that are still scheduled, oldest first.
pub async fn load<DB: Store>(connections: &Connections<DB>, ids: &[i64]) -> Result<Vec<DeadLetter>, Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let mut letters: Vec<DeadLetter> = sql(concat!(letters!(), "WHERE d.id {in $1} ORDER BY d.id"))
        .persistent(false)
        .bind_list(ids)
        .fetch_all(transaction.connection())
        .timed::<DB>("reading earlier retries")
        .await?;
    letters.retain(|letter| letter.replay_at.is_some());
    transaction.commit().await.map(|()| letters)
}

/// Records that `later` overtakes these failed messages.
pub async fn overtake<DB: Store>(
    connections: &Connections<DB>,
    ids: &[i64],
    later: Rank,
) -> Result<(), Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    overtake_in::<DB>(transaction.connection(), ids, later).await?;
    transaction.commit().await
}

/// As [`overtake`], in an open transaction. A row that is locked is found again by the next message.
pub(crate) async fn overtake_in<DB: Store>(
    connection: &mut DB::Connection,
    ids: &[i64],
    later: Rank,
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.dead_letters SET overtaken = {greatest overtaken, $2}
        WHERE id IN (SELECT id FROM handstamp.dead_letters WHERE id {in $1} {FOR UPDATE SKIP LOCKED})")
    .persistent(false)
    .bind_list(ids)
    .bind(later.overtaken_level())
    .execute(connection)
    .timed::<DB>("overtaking a failed message")
    .await
    .map(drop)
}

/// Postpones the automatic retries of a dead letter's unit until after `rest`, in every process. They keep their turns.
pub async fn rest_unit<DB: Store>(
    pool: &sqlx::Pool<DB>,
    consumer: ConsumerId,
    letter: &DeadLetter,
    spared: i64,
    rest: Duration,
) -> Result<(), Failure> {
    // Whole seconds could not keep the turns, and one process paces itself.
    if DB::WRITERS == 1 {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("
        WITH due AS (
            SELECT id, replay_at, taken FROM handstamp.dead_letters
            WHERE consumer = $1 AND (replay_at < {now + $4} AND taken = 0 OR taken = 1) AND id <> $5
              AND replay_at IS NOT NULL AND closed_at IS NULL AND (attempts > 0 OR replays > 0) AND retrying_since IS NOT NULL
              AND coalesce(topic, source) = $2 AND coalesce(partition, unit) IS NOT DISTINCT FROM $3
            FOR UPDATE SKIP LOCKED
        )
        UPDATE handstamp.dead_letters d SET replay_at = {now + $4 + turn / 1e6}, taken = 0
        FROM (SELECT id, row_number() OVER (ORDER BY taken DESC, replay_at, id) AS turn FROM due) AS due WHERE d.id = due.id")
    .persistent(false).bind(consumer.0).bind(letter.topic.as_ref().or(letter.source.as_ref())).bind(letter.unit).bind(rest.as_secs_f64()).bind(spared)
    .execute(transaction.connection()).timed::<DB>("postponing retries").await?;
    transaction.commit().await
}
