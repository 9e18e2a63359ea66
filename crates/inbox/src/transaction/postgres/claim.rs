//! Claims keys in any situation: after a redelivery, out of order, or behind a dead letter.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use sqlx::postgres::PgRow;
use sqlx::{FromRow as _, PgConnection, Row as _};

use super::sharing::BatchBaseline;
use super::{claim_in_order, units};
use crate::db::ConsumerId;
use crate::db::citus::{CLUSTER, Cluster, IS_CITUS};
use crate::db::schema::assembled;
use crate::transaction::claim::IS_FINAL;
use crate::transaction::claim::{Claim, ClaimItem, ClaimRequest};
use crate::transaction::tracking::multirange;
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::{ClaimStatus, ClaimedRow, Fingerprint, NextOffset};

/// The value of the column `at` for a key that is stored now.
pub(super) const NOW: &str = "(date_part('epoch', now()) - 1577836800)::int4";

/// The columns that [`Claimed::read`] and [`uses_snapshot`] need.
pub(super) const TRANSACTION: &str = "pg_current_xact_id()::text AS xid, current_setting('transaction_isolation') AS isolation,
       current_setting('lock_timeout') AS lock_timeout, current_setting('deadlock_timeout') AS deadlock_timeout,
       (date_part('epoch', pg_postmaster_start_time()) * 1000)::int8 AS started_ms";

/// Whether the transaction began with sequential and bitmap scans disabled. A plan that was cached while a table was
/// small would scan it after it has grown, and a bitmap scan reads every version of a progress row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Scans {
    #[default]
    Unchanged,
    /// A statement after the claim enables them.
    Off,
    /// The claim's result enables them.
    OffForClaim,
}

impl Scans {
    /// Returns the extra column of a claim.
    pub(super) fn restore(self) -> &'static str {
        if self == Self::OffForClaim {
            ", set_config('enable_seqscan', 'on', true), set_config('enable_bitmapscan', 'on', true)"
        } else {
            ""
        }
    }
}

/// Returns the clauses that select a progress row. They scan its versions backwards, as `guard_many` does, to skip
/// those that an open snapshot keeps.
pub(super) fn progress_row(consumer: &str, topic: &str, partition: &str) -> String {
    format!(
        "FROM handstamp.progress WHERE consumer = {consumer} AND topic = {topic}
           AND partition BETWEEN {partition} AND {partition} ORDER BY partition DESC LIMIT 1"
    )
}

/// The transaction that claimed, as the server prints it.
pub(super) struct Claimed {
    pub(super) xid: String,
    pub(super) lock_timeout: String,
    pub(super) deadlock_timeout: String,
    pub(super) started_ms: Option<i64>,
    /// Set if the claim also started a batch.
    pub(super) batch: Option<BatchBaseline>,
}

impl Claimed {
    pub(super) fn read(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            xid: row.try_get("xid")?,
            lock_timeout: row.try_get("lock_timeout")?,
            deadlock_timeout: row.try_get("deadlock_timeout")?,
            started_ms: row.try_get("started_ms")?,
            batch: None,
        })
    }

    /// Like [`Self::read`], but on Citus asks the coordinator, because a node evaluates RETURNING in a transaction of its
    /// own. That query also refuses an unsafe cluster for `apply`, which has no startup checks.
    async fn verify(connection: &mut PgConnection, row: &PgRow, by_day: bool) -> sqlx::Result<Self> {
        if !row.try_get::<bool, _>("is_citus")? {
            return Self::read(row);
        }
        let statement = assembled(format!("SELECT {TRANSACTION}, cluster.* FROM ({CLUSTER}) AS cluster"));
        let row = Box::pin(statement.fetch_one(connection)).await?;
        match Cluster::read(&row)?.refusals(by_day).first() {
            Some(refusal) => Err(sqlx::Error::Configuration(refusal.to_string().into())),
            None => Self::read(&row),
        }
    }
}

pub(super) fn uses_snapshot(row: &PgRow) -> sqlx::Result<bool> {
    Ok(!row.try_get::<&str, _>("isolation")?.starts_with("read"))
}

pub(super) fn table(request: &ClaimRequest<'_>) -> &'static str {
    if request.by_day { "handstamp.inbox_by_day" } else { "handstamp.inbox" }
}

/// Claims the keys. Leaves [`recall`] to the caller.
pub(super) async fn claim(
    connection: &mut PgConnection,
    request: &ClaimRequest<'_>,
    scans: Scans,
) -> sqlx::Result<(Claimed, Claim)> {
    match claim_in_order::claim(connection, request, scans).await? {
        Some(claimed) => Ok(claimed),
        None => Box::pin(claim_any(connection, request, scans)).await,
    }
}

async fn claim_any(
    connection: &mut PgConnection,
    request: &ClaimRequest<'_>,
    scans: Scans,
) -> sqlx::Result<(Claimed, Claim)> {
    let ClaimRequest { partitions, messages, .. } = *request;
    let places = || messages.iter().map(|message| message.place);
    let tracked = || partitions.iter().map(|tracking| &*tracking.partition);
    let (raw, canonical, message_keys) =
        columns(&messages.iter().map(ClaimItem::remembered).collect::<Vec<_>>());
    let row = assembled(statement(table(request), scans))
        .bind(request.consumer)
        .bind(request.definition)
        .bind(tracked().next().map(|TrackedPartition { topic, .. }| &**topic))
        .bind(tracked().map(|tracked| tracked.partition).collect::<Vec<_>>())
        .bind(tracked().map(|tracked| &*tracked.cluster).collect::<Vec<_>>())
        .bind(tracked().map(|tracked| tracked.topic_id).collect::<Vec<_>>())
        .bind(tracked().map(|tracked| tracked.incarnation).collect::<Vec<_>>())
        .bind(partitions.iter().map(|tracking| multirange(&tracking.ahead.relied)).collect::<Vec<_>>())
        .bind(messages.iter().map(|message| message.key).collect::<Vec<_>>())
        .bind(places().map(|place| Some(partitions[place?.part].partition.partition)).collect::<Vec<_>>())
        .bind(places().map(|place| Some(place?.offset.0)).collect::<Vec<_>>())
        .bind(&raw)
        .bind(&canonical)
        .bind(messages.iter().flat_map(ClaimItem::order_keys).collect::<Vec<_>>())
        .bind(units::lock_ids(request.consumer, request.units.unwrap_or_default()))
        .bind(&message_keys)
        .bind(messages.iter().filter_map(|message| message.event_key).collect::<Vec<_>>())
        .fetch_one(&mut *connection)
        .await?;
    let claimed = Claimed::verify(connection, &row, request.by_day).await?;
    let keys = |column| row.try_get::<Vec<Vec<u8>>, _>(column).map(HashSet::<_>::from_iter);
    let numbers = |column| row.try_get::<Vec<i64>, _>(column);
    let (inserted, blocked) = (keys("stamped")?, keys("blocked")?);
    let (parked, ahead) =
        (HashSet::<_>::from_iter(numbers("parked")?), HashSet::<_>::from_iter(numbers("ahead")?));
    let found = (1..).zip(messages).map(|(number, message)| ClaimStatus {
        inserted: message.key.is_some_and(|key| inserted.contains(key)),
        parked: parked.contains(&number),
        ahead: ahead.contains(&number),
        blocked: message.order_keys().any(|key| blocked.contains(key)),
        ..ClaimStatus::default()
    });
    let mut rows = vec![None; partitions.len()];
    for &[part, next, passed, lost_ahead] in numbers("rows")?.as_chunks().0 {
        if let Some(row) = usize::try_from(part - 1).ok().and_then(|part| rows.get_mut(part)) {
            *row = Some(ClaimedRow {
                next: NextOffset(next),
                passed: NextOffset(passed),
                lost_ahead: lost_ahead == 1,
            });
        }
    }
    let consumer = row.try_get::<Option<i16>, _>("consumer")?.map(ConsumerId);
    let claim = Claim {
        consumer,
        found: found.collect(),
        ages: Vec::new(),
        answered: row.try_get("answered")?,
        rows,
        uses_snapshot: uses_snapshot(&row)?,
        has_entered_units: request.units.is_some() && row.try_get("has_entered")?,
        has_checked_job: false,
        server_started_ms: claimed.started_ms,
    };
    Ok((claimed, claim))
}

/// Builds the statement, which always returns one row.
///
/// Keys are inserted in sorted order, so transactions that claim the same keys cannot deadlock. For an in-batch
/// duplicate, the first fingerprint is stored. Dead letters are looked up only for processed offsets, below `passed` or
/// in `ahead`. Arrays stand behind subqueries, so that their sizes cannot make PostgreSQL plan
/// each execution again.
///
/// | Parameters | Meaning |
/// |---|---|
/// | `$1` to `$3` | Consumer, key definition, topic |
/// | `$4` to `$8` | Per partition: number, cluster, topic id, incarnation, offsets that its row must cover |
/// | `$9` to `$13` | Per message: key, partition, offset, raw and canonical fingerprint |
/// | `$14` | Order keys |
/// | `$15` | The ids of the units' shared locks |
/// | `$16` | Per message: the hash of its message key |
/// | `$17` | The event keys to look for among the final answers |
fn statement(table: &str, scans: Scans) -> String {
    let row = progress_row("(SELECT id FROM consumer)", "$3", "wanted");
    let (restore, enter) = (scans.restore(), units::try_lock("$15::int8[]", false));
    format!(
        r#"
WITH consumer AS (
    SELECT id, {enter} AS has_entered
    FROM handstamp.consumers WHERE name = $1 AND key_definition = $2
), tracked AS (
    SELECT part, partition, cluster, topic_id, next, passed, ahead,
           NOT ahead + int8multirange(int8range(NULL, next)) @> ($8::text[])[part]::int8multirange AS forgot
    FROM unnest((SELECT $4::int4[])) WITH ORDINALITY AS parts (wanted, part), LATERAL (
        -- The empty union decompresses `ahead` once, instead of twice for each message.
        SELECT partition, cluster, topic_id, incarnation, next, passed, ahead + int8multirange() AS ahead {row}
    ) AS progress
    WHERE cluster = ($5::text[])[part] AND topic_id = ($6::uuid[])[part] AND incarnation = ($7::int4[])[part]
), asked AS (
    SELECT key, fingerprint, canonical, message_key, number, ahead @> asked.offset AS is_ahead,
           CASE WHEN asked.offset < passed OR ahead @> asked.offset THEN (
               SELECT true FROM handstamp.dead_letters AS letter
               WHERE letter.consumer = (SELECT id FROM consumer) AND letter.topic = $3 AND letter.partition = tracked.partition
                 AND letter.cluster = tracked.cluster AND letter.topic_id = tracked.topic_id AND letter.offset = asked.offset)
           END AS is_parked
    FROM unnest((SELECT $9::bytea[]), (SELECT $10::int4[]), (SELECT $11::int8[]), (SELECT $12::int8[]), (SELECT $13::int8[]),
                (SELECT $16::int4[]))
         WITH ORDINALITY AS asked (key, partition, "offset", fingerprint, canonical, message_key, number)
    LEFT JOIN tracked USING (partition)
), stamped AS (
    INSERT INTO {table} (at, consumer, key, fingerprint, canonical, message_key)
    SELECT {NOW}, id, key, fingerprint, canonical, message_key FROM consumer, asked WHERE key IS NOT NULL AND is_parked IS NULL
    ORDER BY key, fingerprint IS NULL, number ON CONFLICT DO NOTHING RETURNING key
)
SELECT {TRANSACTION}, {IS_CITUS}, (SELECT id FROM consumer) AS consumer,
       (SELECT has_entered FROM consumer) IS TRUE AS has_entered, ARRAY (SELECT key FROM stamped) AS stamped,
       ARRAY (SELECT number FROM asked WHERE is_parked) AS parked, ARRAY (SELECT number FROM asked WHERE is_ahead) AS ahead,
       ARRAY (SELECT unnest(ARRAY[part, next, passed, forgot::int4]) FROM tracked) AS rows,
       ARRAY (SELECT DISTINCT event_key FROM handstamp.dead_letters
              WHERE consumer = (SELECT id FROM consumer) AND event_key = ANY ((SELECT $17)::bytea[]) AND {IS_FINAL}) AS answered,
       ARRAY (SELECT order_key FROM handstamp.blocked
              WHERE consumer = (SELECT id FROM consumer) AND order_key = ANY ((SELECT $14)::bytea[])) AS blocked{restore}"#
    )
}

type Columns = (Vec<Option<i64>>, Vec<Option<i64>>, Vec<Option<i32>>);

/// Returns the values of the columns `fingerprint`, `canonical` and `message_key`. The last two lists omit trailing nulls,
/// which `unnest` adds back.
pub(super) fn columns(fingerprints: &[Option<Fingerprint>]) -> Columns {
    fn trimmed<T>(mut column: Vec<Option<T>>) -> Vec<Option<T>> {
        column.truncate(column.iter().rposition(Option::is_some).map_or(0, |last| last + 1));
        column
    }
    let split = |all: &Option<Fingerprint>| {
        (
            all.map(Fingerprint::primary),
            all.and_then(Fingerprint::distinct_canonical),
            all.and_then(|all| all.message_key),
        )
    };
    let (raw, canonical, message_keys): Columns = fingerprints.iter().map(split).collect();
    (raw, trimmed(canonical), trimmed(message_keys))
}

/// A stored key, the three columns of its fingerprint, and its age in seconds.
type RecalledRow = (Vec<u8>, Option<i64>, Option<i64>, Option<i32>, i32);

/// Reads the stored fingerprints of existing keys into `found` and returns the keys' ages. Skips the query if there are
/// no such keys.
pub(super) async fn recall(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    request: &ClaimRequest<'_>,
    found: &mut [ClaimStatus],
) -> sqlx::Result<Vec<Option<Duration>>> {
    let messages = request.messages;
    let known: Vec<_> =
        messages.iter().zip(&*found).filter_map(|(message, found)| message.known_key(*found)).collect();
    if known.is_empty() {
        return Ok(vec![None; messages.len()]);
    }
    let known: Vec<RecalledRow> = assembled(format!(
        "SELECT key, fingerprint, canonical, message_key, {NOW} - at FROM {} WHERE consumer = $1 AND key = ANY ($2)",
        table(request)
    ))
    .bind(consumer.0)
    .bind(&known)
    .try_map(|row| RecalledRow::from_row(&row))
    .fetch_all(connection)
    .await?;
    let known: HashMap<_, _> = known
        .into_iter()
        .map(|(key, raw, canonical, message_key, age)| {
            (key, (raw.map(|raw| Fingerprint::stored(raw, canonical, message_key)), age))
        })
        .collect();
    let recalled = messages.iter().zip(found).map(|(message, found)| {
        let (fingerprint, age) = message.known_key(*found).and_then(|key| known.get(key))?;
        found.fingerprint = fingerprint.filter(|_| message.fingerprint.is_some());
        // The age is negative if the transaction that claimed the key began after this one.
        Some(Duration::from_secs(u64::try_from(*age).unwrap_or_default()))
    });
    Ok(recalled.collect())
}
