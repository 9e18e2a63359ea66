//! The failed messages that later ones with their message key must not overtake untried.

use super::{ROW, WaitingRow, transitions};
use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::{Connections, HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_flow::waiting::Rank;

/// How many failed messages a cursor reads at once. A live batch may read a page only to try its first message.
const PAGE: u16 = 256;
/// The units under which the index `dead_letters_failed` lists a message without a stored one, and one with a key.
const UNKNOWN_UNIT: i32 = -2;
const ANY_UNIT: i32 = -3;

/// An open `failed` dead letter without an order key.
#[derive(Clone)]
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

/// Returns up to `limit` failed messages for each message key, up to a rank and oldest first. An empty key stands for none.
pub(crate) async fn sample<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    keys: &[&[u8]],
    last: Rank,
    limit: usize,
) -> Result<Vec<FailedMessage>, Failure> {
    sql("
        SELECT * FROM handstamp.sample_failed($1, ARRAY(SELECT decode(unnest($2::text[]), 'hex')), $3, $4, $5) ORDER BY id")
    .sqlite(
        "SELECT d.id, coalesce(topic, source), coalesce(partition, unit), message_key, overtaken, replay_at IS NOT NULL
         FROM (SELECT DISTINCT value FROM json_each($2)) AS wanted CROSS JOIN handstamp.dead_letters d
         WHERE d.id IN (
             SELECT id FROM handstamp.dead_letters INDEXED BY handstamp.dead_letters_failed
             WHERE consumer = $1 AND reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
               AND (overtaken = 0 OR replay_at IS NOT NULL) AND overtaken <= $3 AND id <= $4
               AND coalesce(message_key, x'') = unhex(wanted.value)
             LIMIT $5)
         ORDER BY d.id",
    )
    .bind(consumer.0)
    .bind_list(keys.iter().map(hex::encode).collect::<Vec<_>>())
    .bind(last.level)
    .bind(last.id)
    .bind(i64::try_from(limit).unwrap_or(i64::MAX))
    .fetch_all(connection)
    .timed::<DB>("looking for earlier retries")
    .await
}

/// Reads the failed messages that precede one message, oldest first. They share its source and message key, and without
/// a key also its unit.
#[derive(Clone, Debug)]
pub struct RetryCursor {
    pub(crate) consumer: ConsumerId,
    pub(crate) source: String,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) unit: Option<i32>,
    /// The id up to which all have been read.
    pub(crate) after: i64,
    pub(crate) later: Rank,
}

impl RetryCursor {
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.after < self.later.id
    }

    /// Returns the ids of at least `count` more scheduled retries, or of all that are left.
    pub async fn scheduled<DB: TransactionStore>(
        &mut self,
        connections: &Connections<DB>,
        count: usize,
    ) -> Result<Vec<i64>, Failure> {
        let mut ids = Vec::new();
        while ids.len() < count && self.has_more() {
            let mut transaction =
                Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
            let page = self.next_page::<DB>(transaction.connection()).await?;
            transaction.commit().await?;
            ids.extend(page.iter().filter(|failed| failed.is_scheduled).map(|failed| failed.rank.id));
        }
        Ok(ids)
    }

    pub(crate) async fn next_page<DB: TransactionStore>(
        &mut self,
        connection: &mut DB::Connection,
    ) -> Result<Vec<FailedMessage>, Failure> {
        let units: Vec<i32> = match self.key {
            Some(_) => vec![ANY_UNIT],
            None => self.unit.into_iter().chain([UNKNOWN_UNIT]).collect(),
        };
        let page: Vec<FailedMessage> = sql("
            -- :consumer, :key, :source, :units, :level, :after, :later_id, :limit
            SELECT * FROM handstamp.oldest_failed(:consumer, :key, :source, :units, :level, :after, :later_id, :limit)
            ORDER BY id LIMIT :limit")
        .sqlite(
            "-- :consumer, :key, :source, :units, :level, :after, :later_id, :limit
             WITH RECURSIVE failed AS NOT MATERIALIZED (
                 SELECT * FROM handstamp.dead_letters INDEXED BY handstamp.dead_letters_failed
                 WHERE consumer = :consumer AND reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
                   AND (overtaken = 0 OR replay_at IS NOT NULL) AND coalesce(message_key, x'') = :key
             ), levels (level) AS (
                 SELECT 0 UNION ALL
                 SELECT (SELECT min(overtaken) FROM failed WHERE overtaken > level) FROM levels WHERE level < :level
             )
             SELECT d.id, coalesce(topic, source), coalesce(partition, unit), message_key, overtaken, replay_at IS NOT NULL
             FROM levels CROSS JOIN json_each(:units) AS units CROSS JOIN handstamp.dead_letters d
             WHERE level <= :level AND d.id IN (
                 SELECT id FROM failed
                 WHERE overtaken = level AND coalesce(topic, source) = :source AND id > :after AND id < :later_id
                   AND CASE WHEN message_key IS NULL THEN coalesce(partition, unit, -2) ELSE -3 END = units.value
                 ORDER BY id LIMIT :limit)
             ORDER BY d.id LIMIT :limit",
        )
        .bind(self.consumer.0)
        .bind(self.key.as_deref().unwrap_or_default())
        .bind(&*self.source)
        .bind_list(&units[..])
        .bind(self.later.level)
        .bind(self.after)
        .bind(self.later.id)
        .bind(i64::from(PAGE))
        .fetch_all(connection)
        .timed::<DB>("looking for earlier retries")
        .await?;
        self.after = page.get(usize::from(PAGE) - 1).map_or(self.later.id, |last| last.rank.id);
        Ok(page)
    }
}

/// The scheduled retries that precede a message.
#[derive(Clone, Debug, Default)]
pub struct EarlierRetries {
    /// The ids of the oldest, in ascending order.
    pub ids: Vec<i64>,
    /// Reads the others.
    pub rest: Option<Box<RetryCursor>>,
}

impl EarlierRetries {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}

/// Returns those of `ids` that are still scheduled, oldest first.
pub async fn load<DB: TransactionStore>(
    connections: &Connections<DB>,
    ids: &[i64],
) -> Result<Vec<WaitingRow>, Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let mut letters: Vec<WaitingRow> = sql(expand!("{select_rows} WHERE d.id {in $1} ORDER BY d.id", ROW))
        .persistent(false)
        .bind_list(ids)
        .fetch_all(transaction.connection())
        .timed::<DB>("reading earlier retries")
        .await?;
    letters.retain(|letter| letter.replay_at.is_some());
    transaction.commit().await.map(|()| letters)
}

/// Records that `later` overtakes these failed messages.
pub async fn overtake<DB: TransactionStore>(
    connections: &Connections<DB>,
    ids: &[i64],
    later: Rank,
) -> Result<(), Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    transitions::overtake::<DB>(transaction.connection(), ids, later).await?;
    transaction.commit().await
}
