//! Records that a consumer takes over from a predecessor that ran without handstamp.
//!
//! While a switch is open, the predecessor may apply events too. Every process must then claim in its table, so one
//! without that claim is refused.

use serde_json::json;
use sqlx::Pool;

use crate::db::{Consumer, ConsumerId, Dialect, FromRow, Row, Timed as _, acquire, audit, sql, within};
use crate::failure::{Failure, FailureKind};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, setup_failed};
use handstamp_core::partition::TrackedPartition;

const READING: &str = "reading the predecessors";
const WRITING: &str = "recording the predecessor";

/// A row of `predecessors`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switch {
    pub consumer: ConsumerId,
    /// The predecessor's Kafka group. `None` if the consumer has only imported its ids.
    pub group: Option<String>,
    /// The statement that claims an id in the predecessor's table. Once the consumer has read, only a proved one is stored.
    pub claim: Option<String>,
    /// Whether an operator has yet to end it.
    pub is_open: bool,
}

impl Switch {
    /// Returns the predecessor's group while the switch is open.
    pub fn open_group(&self) -> Option<&str> {
        self.group.as_deref().filter(|_| self.is_open)
    }

    /// Returns the predecessor's group once the switch has ended, unless one of these consumers has taken that name since.
    pub fn former_group(&self, consumers: &[Consumer]) -> Option<&str> {
        self.group
            .as_deref()
            .filter(|_| !self.is_open && consumers.iter().all(|consumer| consumer.group != self.group))
    }
}

impl FromRow for Switch {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            consumer: ConsumerId(row.get("consumer")?),
            group: row.get("group")?,
            claim: row.get("claim")?,
            is_open: row.get("is_open")?,
        })
    }
}

/// Lists the switches of all consumers.
pub async fn list<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<Switch>, Failure> {
    read::<DB>(&mut *acquire(pool).await?).await
}

/// Returns a consumer's switch, if it has had one.
pub async fn find<DB: TransactionStore>(pool: &Pool<DB>, id: ConsumerId) -> Result<Option<Switch>, Failure> {
    Ok(list(pool).await?.into_iter().find(|switch| switch.consumer == id))
}

async fn read<DB: TransactionStore>(connection: &mut DB::Connection) -> Result<Vec<Switch>, Failure> {
    let all = sql(r#"SELECT consumer, "group", claim, is_open FROM handstamp.predecessors"#);
    within(DB::STATEMENT_TIMEOUT, all.fetch_all(connection))
        .await
        .map_err(|error| setup_failed(READING, error))
}

/// Opens a switch from `group`, unless the consumer has had one from it, and returns it.
///
/// It stores `claim` only for a consumer without progress. That begins once a worker has proved its claim, or an operator
/// has chosen the offsets.
pub async fn open<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    group: &str,
    claim: &str,
) -> Result<Switch, Failure> {
    if let Some(known) = find(pool, id).await?.filter(|known| known.group.as_deref() == Some(group))
        && (!known.is_open || known.claim.as_deref() == Some(claim))
    {
        return Ok(known);
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let switch = sql(r#"
        INSERT INTO handstamp.predecessors AS p (consumer, "group", claim, is_open)
        VALUES ($1, $2, CASE WHEN NOT EXISTS (SELECT 1 FROM handstamp.progress WHERE consumer = $1) THEN $3 END, true)
        ON CONFLICT (consumer) DO UPDATE
        SET "group" = $2, claim = coalesce(excluded.claim, CASE WHEN p."group" = $2 THEN p.claim END),
            is_open = p.is_open OR p."group" IS DISTINCT FROM $2
        RETURNING consumer, "group", claim, is_open"#)
    .bind(id.0)
    .bind(group)
    .bind(claim)
    .fetch_one(transaction.connection())
    .timed::<DB>(WRITING)
    .await?;
    transaction.commit().await.map(|()| switch)
}

/// Returns whether a consumer has progress on any topic.
pub async fn has_read<DB: TransactionStore>(pool: &Pool<DB>, id: ConsumerId) -> Result<bool, Failure> {
    let select = sql("SELECT EXISTS (SELECT 1 FROM handstamp.progress WHERE consumer = $1)").bind(id.0);
    select.fetch_one(&mut *acquire(pool).await?).timed::<DB>(READING).await
}

/// Opens a consumer's ended switch again.
pub(crate) async fn reopen<DB: TransactionStore>(pool: &Pool<DB>, id: ConsumerId) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let update = sql("UPDATE handstamp.predecessors SET is_open = true WHERE consumer = $1");
    update.bind(id.0).execute(transaction.connection()).timed::<DB>(WRITING).await?;
    transaction.commit().await
}

/// Stores a claim that finds the predecessor's ids.
pub(crate) async fn store_proved<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    claim: &str,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let update = sql("UPDATE handstamp.predecessors SET claim = $2 WHERE consumer = $1");
    update.bind(id.0).bind(claim).execute(transaction.connection()).timed::<DB>(WRITING).await?;
    transaction.commit().await
}

/// Refuses to run a consumer without the predecessor's claim while its switch is open.
pub async fn require_none_open<DB: TransactionStore>(
    connection: &mut DB::Connection,
    name: &str,
    id: ConsumerId,
) -> Result<(), Failure> {
    let switches = read::<DB>(connection).await?;
    let Some(group) = switches.iter().filter(|switch| switch.consumer == id).find_map(Switch::open_group)
    else {
        return Ok(());
    };
    let text = format!(
        "consumer `{name}` is switching from group `{group}`, so only a worker that claims in that consumer's table may \
         run it, or events would be applied twice. Restore its `Predecessor`, or end the switch first with \
         `handstamp consumers end-switch`"
    );
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Records that the consumer applies each record below `offset` whose id the predecessor's table lacks.
pub async fn accept_gap<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    partition: &TrackedPartition,
    offset: i64,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("
        INSERT INTO handstamp.predecessor_gaps (consumer, topic, partition, accepted_to) VALUES ($1, $2, $3, $4)
        ON CONFLICT (consumer, topic, partition) DO UPDATE SET accepted_to = $4")
    .bind(id.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(offset)
    .execute(transaction.connection())
    .timed::<DB>(WRITING)
    .await?;
    transaction.commit().await
}

/// Returns the offset that [`accept_gap`] has recorded, or 0.
pub async fn accepted_to<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    partition: &TrackedPartition,
) -> Result<i64, Failure> {
    sql("SELECT accepted_to FROM handstamp.predecessor_gaps WHERE consumer = $1 AND topic = $2 AND partition = $3")
        .bind(id.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .fetch_optional(&mut *acquire(pool).await?)
        .timed::<DB>(READING)
        .await
        .map(Option::unwrap_or_default)
}

/// Records that an import has begun, so that a start without offsets halts even if the import does not finish.
pub(super) async fn note_import<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    query: &str,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let insert =
        "INSERT INTO handstamp.predecessors (consumer, is_open) VALUES ($1, false) ON CONFLICT DO NOTHING";
    sql(insert).bind(consumer.id.0).execute(connection).timed::<DB>(WRITING).await?;
    audit::record::<DB>(connection, "consumers import", Some(&consumer.name), &json!({ "query": query }))
        .await?;
    transaction.commit().await
}

/// Ends a switch.
pub async fn end<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    group: &str,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let update = sql("UPDATE handstamp.predecessors SET is_open = false WHERE consumer = $1");
    update.bind(consumer.id.0).execute(connection).timed::<DB>(WRITING).await?;
    let details = json!({ "group": group });
    audit::record::<DB>(connection, "consumers end-switch", Some(&consumer.name), &details).await?;
    transaction.commit().await
}
