use std::collections::{HashMap, HashSet};
use std::time::Duration;

use sqlx::PgConnection;

use crate::store::claim::{Claim, ClaimItem, ClaimRequest};
use crate::store::consumers::ConsumerId;
use crate::store::progress::multirange;
use crate::store::schema::query_as;
use handstamp_flow::{ClaimStatus, ClaimedRow, Fingerprint, NextOffset, Offsets};

/// The transaction that claimed, as the server prints it.
pub(super) struct Claimed {
    pub(super) xid: String,
    /// Its `lock_timeout` and `deadlock_timeout`.
    pub(super) timeouts: [String; 2],
}

/// Claims the keys.
pub(super) async fn claim(
    connection: &mut PgConnection,
    request: &ClaimRequest<'_>,
) -> sqlx::Result<(Claimed, Claim)> {
    if request.relied.is_none_or(Offsets::is_empty)
        && let Some(claimed) = claim_in_turn(connection, request).await?
    {
        return Ok(claimed);
    }
    claim_whatever_comes(connection, request).await
}

/// The fast path: claims messages that arrive in partition order and for the first time, as nearly all do. In any other
/// case, writes nothing and returns `None`.
async fn claim_in_turn(
    connection: &mut PgConnection,
    request: &ClaimRequest<'_>,
) -> sqlx::Result<Option<(Claimed, Claim)>> {
    let ClaimRequest { partition, messages, .. } = request;
    let keyed = messages.iter().filter_map(|message| Some((message.key?, message.remembered())));
    let (keys, fingerprints): (Vec<_>, Vec<_>) = keyed.unzip();
    let (raw, canonical) = columns(&fingerprints);
    let one = if let [key] = keys[..] { Some(key) } else { None };
    let order_keys: Vec<_> = messages.iter().filter_map(|message| message.order_key).collect();
    let statements = Statements::of(request.by_day);
    let query = query_as(match (one.is_some(), order_keys.is_empty()) {
        (true, true) => statements.one_in_turn,
        (true, false) => statements.one_in_turn_unless_blocked,
        (false, true) if request.expects_new => statements.all_new,
        (false, true) => statements.in_turn,
        (false, false) => statements.in_turn_unless_blocked,
    });
    let query = query.bind(request.consumer).bind(request.definition);
    let query = if let Some(key) = one { query.bind(key) } else { query.bind(&keys) };
    let query = query
        .bind(partition.map(|partition| &*partition.topic))
        .bind(partition.map(|partition| partition.partition))
        .bind(partition.map(|partition| &*partition.cluster))
        .bind(partition.map(|partition| partition.topic_id))
        .bind(partition.map(|partition| partition.incarnation))
        .bind(messages.iter().filter_map(|message| message.offset).min());
    let query = if one.is_some() {
        query.bind(raw.first().copied().flatten()).bind(canonical.first().copied().flatten())
    } else {
        query.bind(&raw).bind(&canonical)
    };
    let query = if order_keys.is_empty() { query } else { query.bind(&order_keys) };
    let row: Option<InTurn> = query.fetch_optional(&mut *connection).await?;
    let Some((xid, consumer, some, next, passed, uses_snapshot, timeouts)) = row else { return Ok(None) };
    let some: Option<HashSet<_>> = some.map(|keys| keys.into_iter().collect());
    let stamped = |key: &[u8]| some.as_ref().is_none_or(|some| some.contains(key));
    let found = messages.iter().map(|message| ClaimStatus {
        stamped: message.key.is_some_and(stamped),
        parked: false,
        ahead: false,
        expired: false,
        blocked: false,
        fingerprint: None,
        version: None,
    });
    let consumer = ConsumerId(consumer);
    let mut found = found.collect::<Vec<_>>();
    let ages = recall(connection, consumer, request, &mut found).await?;
    let row = claimed_row(next, passed, false);
    Ok(Some((Claimed { xid, timeouts }, Claim { consumer: Some(consumer), found, ages, row, uses_snapshot })))
}

async fn claim_whatever_comes(
    connection: &mut PgConnection,
    request: &ClaimRequest<'_>,
) -> sqlx::Result<(Claimed, Claim)> {
    let partition = request.partition;
    let keys: Vec<_> = request.messages.iter().map(|message| message.key).collect();
    let offsets: Vec<_> = request.messages.iter().map(|message| message.offset).collect();
    let fingerprints: Vec<_> = request.messages.iter().map(ClaimItem::remembered).collect();
    let (raw, canonical) = columns(&fingerprints);
    let order_keys: Vec<_> = request.messages.iter().filter_map(|message| message.order_key).collect();
    let row: ClaimRow = query_as(Statements::of(request.by_day).whatever_comes)
        .bind(request.consumer)
        .bind(request.definition)
        .bind(&keys)
        .bind(&offsets)
        .bind(partition.map(|partition| &*partition.topic))
        .bind(partition.map(|partition| partition.partition))
        .bind(partition.map(|partition| &*partition.cluster))
        .bind(partition.map(|partition| partition.topic_id))
        .bind(partition.map(|partition| partition.incarnation))
        .bind(offsets.iter().flatten().min())
        .bind(request.relied.map(multirange))
        .bind(&raw)
        .bind(&order_keys)
        .bind(&canonical)
        .fetch_one(&mut *connection)
        .await?;
    let (xid, consumer, stamped, parked, ahead, next, passed, proved, blocked, uses_snapshot, timeouts) = row;
    let stamped: HashSet<_> = stamped.into_iter().collect();
    let blocked: HashSet<_> = blocked.into_iter().collect();
    let (parked, ahead): (HashSet<_>, HashSet<_>) =
        (parked.into_iter().collect(), ahead.into_iter().collect());
    let found = request.messages.iter().map(|message| ClaimStatus {
        stamped: message.key.is_some_and(|key| stamped.contains(key)),
        parked: message.offset.is_some_and(|offset| parked.contains(&offset)),
        ahead: message.offset.is_some_and(|offset| ahead.contains(&offset)),
        expired: false,
        blocked: message.order_key.is_some_and(|key| blocked.contains(key)),
        fingerprint: None,
        version: None,
    });
    let (consumer, mut found) = (consumer.map(ConsumerId), found.collect::<Vec<_>>());
    let ages = match consumer {
        Some(consumer) => recall(connection, consumer, request, &mut found).await?,
        None => Vec::new(),
    };
    let row = claimed_row(next, passed, proved == Some(false));
    Ok((Claimed { xid, timeouts }, Claim { consumer, found, ages, row, uses_snapshot }))
}

/// Returns the values of the columns `fingerprint` and `canonical`. The second list omits trailing nulls, which `unnest`
/// adds back.
fn columns(fingerprints: &[Option<Fingerprint>]) -> (Vec<Option<i64>>, Vec<Option<i64>>) {
    let split = |both: &Option<Fingerprint>| {
        (both.map(|both| both.raw), both.and_then(Fingerprint::distinct_canonical))
    };
    let (raw, mut canonical): (Vec<_>, Vec<_>) = fingerprints.iter().map(split).unzip();
    canonical.truncate(canonical.iter().rposition(Option::is_some).map_or(0, |last| last + 1));
    (raw, canonical)
}

/// A stored key, its raw and canonical hashes, and its age in seconds.
type RecalledRow = (Vec<u8>, Option<i64>, Option<i64>, i32);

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
    let known: Vec<RecalledRow> = query_as(Statements::of(request.by_day).recall)
        .bind(consumer.0)
        .bind(&known)
        .fetch_all(connection)
        .await?;
    let known: HashMap<_, _> = known
        .into_iter()
        .map(|(key, raw, canonical, age)| (key, (raw.map(|raw| Fingerprint::new(raw, canonical)), age)))
        .collect();
    let recalled = messages.iter().zip(found).map(|(message, found)| {
        let (fingerprint, age) = message.known_key(*found).and_then(|key| known.get(key))?;
        found.fingerprint = fingerprint.filter(|_| message.fingerprint.is_some());
        // The age is negative if the transaction that claimed the key began after this one.
        Some(Duration::from_secs(u64::try_from(*age).unwrap_or_default()))
    });
    Ok(recalled.collect())
}

fn claimed_row(next: Option<i64>, passed: Option<i64>, forgot: bool) -> Option<ClaimedRow> {
    Some(ClaimedRow { next: NextOffset(next?), passed: NextOffset(passed?), forgot })
}

/// The claim statements for one inbox layout.
struct Statements {
    one_in_turn: &'static str,
    one_in_turn_unless_blocked: &'static str,
    in_turn: &'static str,
    in_turn_unless_blocked: &'static str,
    all_new: &'static str,
    whatever_comes: &'static str,
    recall: &'static str,
}

impl Statements {
    fn of(by_day: bool) -> &'static Self {
        if by_day { &BY_DAY } else { &PLAIN }
    }
}

macro_rules! statements {
    ($table:literal) => {
        Statements {
            one_in_turn: claim_one_in_turn!($table, ""),
            one_in_turn_unless_blocked: claim_one_in_turn!($table, unless_blocked!()),
            in_turn: claim_all_in_turn!($table, ""),
            in_turn_unless_blocked: claim_all_in_turn!($table, unless_blocked!()),
            all_new: claim_in_turn!(
                $table,
                "SELECT at, id, key, fingerprint, canonical
    FROM tracked, (SELECT unnest($3::bytea[]) AS key, unnest($10::int8[]) AS fingerprint,
                          unnest($11::int8[]) AS canonical) AS asked ORDER BY key",
                "NULL::bytea[]",
                ""
            ),
            whatever_comes: claim_whatever_comes!($table),
            recall: concat!(
                "SELECT key, fingerprint, canonical,
                        date_part('epoch', now() - timestamptz '2020-01-01 00:00:00+00')::int4 - at
                 FROM ",
                $table,
                " WHERE consumer = $1 AND key = ANY ($2)"
            ),
        }
    };
}

/// The fast path's result: the transaction id, the consumer, the new keys (`None` if all are new), `next`, `passed`,
/// whether the transaction uses a snapshot, and its timeouts.
type InTurn = (String, i16, Option<Vec<Vec<u8>>>, Option<i64>, Option<i64>, bool, [String; 2]);

/// Builds the fast-path claim, for when no offset is below `passed` and `ahead` is empty. Otherwise the statement
/// inserts nothing and returns no row.
///
/// Plan nodes dominate the cost of a small statement, and the general claim has three times as many. `$inserted`
/// selects the rows to insert. `$new` yields the new keys, or NULL if all are new.
macro_rules! claim_in_turn {
    ($table:literal, $inserted:literal, $new:literal, $condition:expr) => {
        concat!(
            "
WITH tracked AS (
    SELECT id, next, passed,
           date_part('epoch', now() - timestamptz '2020-01-01 00:00:00+00')::int4 AS at
    FROM handstamp.consumers
    LEFT JOIN handstamp.progress ON consumer = id AND topic = $4 AND partition = $5 AND cluster = $6
         AND topic_id = $7 AND incarnation = $8
    WHERE name = $1 AND key_definition = $2 AND ($4 IS NULL OR passed <= $9 AND isempty(ahead))
    ",
            $condition,
            "
), stamped AS (
    INSERT INTO ",
            $table,
            " (at, consumer, key, fingerprint, canonical)
    ",
            $inserted,
            "
)
SELECT pg_current_xact_id()::text, id, ",
            $new,
            ", next, passed, NOT starts_with(current_setting('transaction_isolation'), 'read'),
       ARRAY[current_setting('lock_timeout'), current_setting('deadlock_timeout')]
FROM tracked"
        )
    };
}

/// The SQL condition that disables the fast path if a dead letter blocks any of the order keys.
macro_rules! unless_blocked {
    () => {
        "AND NOT EXISTS (SELECT FROM handstamp.blocked WHERE blocked.consumer = id AND order_key = ANY ($12))"
    };
}

macro_rules! claim_one_in_turn {
    ($table:literal, $condition:expr) => {
        claim_in_turn!(
            $table,
            "SELECT at, id, $3::bytea, $10::int8, $11::int8 FROM tracked ON CONFLICT DO NOTHING RETURNING key",
            "CASE WHEN NOT EXISTS (SELECT FROM stamped) THEN ARRAY[]::bytea[] END",
            $condition
        )
    };
}

macro_rules! claim_all_in_turn {
    ($table:literal, $condition:expr) => {
        claim_in_turn!(
            $table,
            "SELECT at, id, key, fingerprint, canonical
    FROM tracked, unnest($3::bytea[], $10::int8[], $11::int8[]) WITH ORDINALITY AS asked (key, fingerprint, canonical, place)
    ORDER BY key, fingerprint IS NULL, place ON CONFLICT DO NOTHING RETURNING key",
            "CASE WHEN (SELECT count(*) FROM stamped) < cardinality($3) THEN ARRAY (SELECT key FROM stamped) END",
            $condition
        )
    };
}

/// The general claim's result: the transaction id, the consumer, the new keys, the parked offsets, the out-of-order
/// offsets, `next`, `passed`, whether the row covers `relied`, the blocked order keys, whether the transaction uses a
/// snapshot, and its lock timeout.
type ClaimRow = (
    String,
    Option<i16>,
    Vec<Vec<u8>>,
    Vec<i64>,
    Vec<i64>,
    Option<i64>,
    Option<i64>,
    Option<bool>,
    Vec<Vec<u8>>,
    bool,
    [String; 2],
);

/// Builds the general claim, which always returns one row.
///
/// Keys are inserted in sorted order, so transactions that claim the same keys cannot deadlock. For an in-batch
/// duplicate, the first fingerprint is stored. Dead letters are looked up only for processed offsets, below `passed` or
/// in `ahead`. The planner runs that comparison as a one-time filter.
macro_rules! claim_whatever_comes {
    ($table:literal) => {
        concat!(
            r#"
WITH consumer AS (
    SELECT id FROM handstamp.consumers WHERE name = $1 AND key_definition = $2
), tracked AS (
    SELECT next, passed, ahead, ahead + int8multirange(int8range(NULL, next)) @> $11::text::int8multirange AS proved
    FROM handstamp.progress
    WHERE consumer = (SELECT id FROM consumer) AND topic = $5 AND partition = $6 AND cluster = $7
      AND topic_id = $8 AND incarnation = $9
), parked AS (
    SELECT "offset" FROM handstamp.dead_letters
    WHERE $10 < (SELECT GREATEST(passed, upper(ahead)) FROM tracked) AND consumer = (SELECT id FROM consumer) AND topic = $5
      AND partition = $6 AND cluster = $7 AND topic_id = $8 AND "offset" = ANY ($4)
      AND ("offset" < (SELECT passed FROM tracked) OR (SELECT ahead FROM tracked) @> "offset")
), ahead AS (
    SELECT asked FROM unnest($4::int8[]) AS asked WHERE (SELECT ahead FROM tracked) @> asked
), stamped AS (
    INSERT INTO "#,
            $table,
            r#" (at, consumer, key, fingerprint, canonical)
    SELECT extract(epoch FROM now() - timestamptz '2020-01-01 00:00:00+00')::int4, consumer.id, asked.key,
           asked.fingerprint, asked.canonical
    FROM consumer, unnest($3::bytea[], $4::int8[], $12::int8[], $14::int8[]) WITH ORDINALITY
         AS asked (key, "offset", fingerprint, canonical, place)
    WHERE asked.key IS NOT NULL AND NOT EXISTS (SELECT FROM parked WHERE parked."offset" = asked."offset")
    ORDER BY asked.key, asked.fingerprint IS NULL, asked.place
    ON CONFLICT DO NOTHING
    RETURNING key
)
SELECT pg_current_xact_id()::text AS xid, (SELECT id FROM consumer) AS consumer,
       ARRAY (SELECT key FROM stamped) AS stamped, ARRAY (SELECT "offset" FROM parked) AS parked,
       ARRAY (SELECT asked FROM ahead) AS ahead, (SELECT next FROM tracked) AS next,
       (SELECT passed FROM tracked) AS passed, (SELECT proved FROM tracked) AS proved,
       ARRAY (SELECT order_key FROM handstamp.blocked
              WHERE consumer = (SELECT id FROM consumer) AND order_key = ANY ($13)) AS blocked,
       NOT starts_with(current_setting('transaction_isolation'), 'read') AS uses_snapshot,
       ARRAY[current_setting('lock_timeout'), current_setting('deadlock_timeout')] AS timeouts"#
        )
    };
}

const PLAIN: Statements = statements!("handstamp.inbox");
const BY_DAY: Statements = statements!("handstamp.inbox_by_day");
