//! Handler results, stored for callers that resubmit a message. A result is returned only while the key that was
//! claimed with it is retained.

use std::collections::HashMap;

use sha2::{Digest as _, Sha256};
use sqlx::Pool;

use crate::db::{ConsumerId, Dialect, FromRow, Row, Syntax, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::keys::ProcessedAt;
use crate::transaction::standby::{self, STANDBY};
use crate::transaction::{Connections, TransactionStore};
use handstamp_flow::Fingerprint;

/// The number of results deleted per statement.
pub(super) const BATCH: u32 = 10_000;
/// Up to this many results are written individually, which takes no more round trips.
const FEW: usize = 3;

/// A result to write.
#[derive(Debug)]
pub(crate) struct NewResult {
    pub(crate) key: Vec<u8>,
    pub(crate) json: String,
    pub(crate) caller: Option<CallerHash>,
}

/// Writes the results of distinct keys. Returns `false` if one of them is not in the inbox.
pub(crate) async fn write_all<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    results: &[NewResult],
) -> sqlx::Result<bool> {
    match DB::SYNTAX {
        Syntax::Postgres if results.len() > FEW => {
            return Box::pin(write_together::<DB>(connection, consumer, results)).await;
        }
        Syntax::Postgres | Syntax::Sqlite => {}
    }
    for NewResult { key, json, caller } in results {
        if !write::<DB>(connection, consumer, key, json, *caller).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn write_together<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    results: &[NewResult],
) -> sqlx::Result<bool> {
    let keys: Vec<Vec<u8>> = results.iter().map(|result| result.key.clone()).collect();
    // Citus cannot join a distributed inbox with the other tables, so the keys are looked up first.
    let claimed: Vec<(Vec<u8>, i32)> = sql("
        WITH claimed AS MATERIALIZED (SELECT key, at FROM handstamp.inbox WHERE consumer = $1 AND key = ANY ($2))
        SELECT key, at FROM claimed
        UNION ALL
        SELECT key, at FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = ANY ($2)")
    // A plan that was cached while the inbox was small would scan it.
    .persistent(false)
    .bind(consumer.0)
    .bind_list(keys.clone())
    .fetch_all(connection)
    .await?;
    let mut claimed: HashMap<_, _> = claimed.into_iter().collect();
    let times: Option<Vec<i32>> = keys.iter().map(|key| claimed.remove(key)).collect();
    let Some(times) = times else { return Ok(false) };
    let texts: Vec<String> = results.iter().map(|result| result.json.clone()).collect();
    let callers: Vec<Option<Vec<u8>>> =
        results.iter().map(|result| result.caller.map(|caller| caller.0.to_vec())).collect();
    sql("
        INSERT INTO handstamp.results (consumer, at, event_key, result, caller)
        SELECT $1, * FROM unnest($2::int4[], $3::bytea[], $4::text[], $5::bytea[])
        ON CONFLICT (consumer, event_key) DO UPDATE SET at = excluded.at, result = excluded.result, caller = excluded.caller")
    .bind(consumer.0)
    .bind_list(times)
    .bind_list(keys)
    .bind_list(texts)
    .bind_list(callers)
    .execute(connection)
    .await
    .map(|_| true)
}

/// Writes the result for a claimed key, replacing any left from a pruned claim. Returns `false` if the key is not in the
/// inbox.
async fn write<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    key: &[u8],
    result: &str,
    caller: Option<CallerHash>,
) -> sqlx::Result<bool> {
    let written = sql("
        INSERT INTO handstamp.results (at, consumer, event_key, result, caller)
        SELECT at, consumer, key, $3, $4 FROM handstamp.inbox WHERE consumer = $1 AND key = $2
        UNION ALL
        SELECT at, consumer, key, $3, $4 FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2
        ON CONFLICT (consumer, event_key) DO UPDATE SET at = excluded.at, result = excluded.result, caller = $4")
    .sqlite(
        "INSERT INTO handstamp.results (at, consumer, event_key, result, caller)
         SELECT at, consumer, key, $3, $4 FROM handstamp.inbox WHERE consumer = $1 AND key = $2
         ON CONFLICT (consumer, event_key) DO UPDATE SET at = excluded.at, result = excluded.result, caller = $4",
    )
    .bind(consumer.0)
    .bind(key)
    .bind(result)
    .bind(caller.as_ref().map(|caller| &caller.0[..]))
    .execute(connection)
    .await?;
    Ok(written == 1)
}

/// Takes the right to produce a key's result until the transaction ends, unless another has it.
pub(crate) async fn try_lock<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: &str,
    key: &[u8],
) -> Result<bool, Failure> {
    match DB::SYNTAX {
        Syntax::Sqlite => {
            return Ok(true);
        }
        Syntax::Postgres => {}
    }
    sql("SELECT pg_try_advisory_xact_lock(\
         hashtextextended('handstamp.results ' || $1 || sha256($2)::text, 0))")
    .bind(consumer)
    .bind(key)
    .fetch_one(connection)
    .timed::<DB>("locking a request")
    .await
}

/// What the database has for a consumer's key.
#[derive(Debug, Default)]
pub(crate) struct StoredResult {
    pub(crate) json: Option<String>,
    /// Whether the key was applied with the given fingerprint.
    pub(crate) is_same: bool,
    pub(crate) is_paused: bool,
}

/// Reads a key's result, and in the same round trip whether its consumer is paused.
pub(crate) async fn read<DB: TransactionStore>(
    connections: &Connections<DB>,
    consumer: &str,
    key: &[u8],
    fingerprint: Fingerprint,
) -> Result<StoredResult, Failure> {
    // Citus cannot join a distributed inbox with the other tables, so the key is looked up first.
    const POSTGRES: &str = "
        WITH consumer AS MATERIALIZED (
            SELECT id, paused FROM handstamp.consumers WHERE name = $1
        ), claimed AS MATERIALIZED (
            SELECT at, fingerprint, canonical, message_key FROM handstamp.inbox
            WHERE consumer = (SELECT id FROM consumer) AND key = $2
        ), keys AS (
            SELECT * FROM claimed
            UNION ALL
            SELECT at, fingerprint, canonical, message_key FROM handstamp.inbox_by_day
            WHERE consumer = (SELECT id FROM consumer) AND key = $2
        )
        SELECT (SELECT result FROM handstamp.results
                WHERE consumer = (SELECT id FROM consumer) AND event_key = $2 AND at IN (SELECT at FROM keys)),
               at IS NOT NULL, fingerprint, canonical, message_key, paused IS NOT NULL, {has_standby}
        FROM consumer LEFT JOIN keys ON true";
    const SQLITE: &str = "
        SELECT r.result, i.at IS NOT NULL, i.fingerprint, i.canonical, i.message_key, c.paused IS NOT NULL, false
        FROM handstamp.consumers c
        LEFT JOIN handstamp.inbox i ON i.consumer = c.id AND i.key = $2
        LEFT JOIN handstamp.results r ON r.consumer = c.id AND r.event_key = $2 AND r.at = i.at
        WHERE c.name = $1";
    let mut connection = connections.acquire().await?;
    let row: Option<KeyRow> = sql(expand!(POSTGRES, STANDBY))
        .sqlite(SQLITE)
        .bind(consumer)
        .bind(key)
        .fetch_optional(&mut **connection)
        .timed::<DB>("reading a stored result")
        .await?;
    if row.as_ref().is_some_and(|row| row.json.is_some() && row.has_standby) {
        Box::pin(standby::wait(connection, connections, consumer)).await?;
    } else {
        connections.give_back(connection);
    }
    let result = |KeyRow { json, is_applied, stored, is_paused, .. }| {
        let is_same = is_applied && !stored.is_some_and(|stored| stored.collides_with(fingerprint));
        StoredResult { json, is_same, is_paused }
    };
    Ok(row.map_or_default(result))
}

struct KeyRow {
    json: Option<String>,
    is_applied: bool,
    stored: Option<Fingerprint>,
    is_paused: bool,
    has_standby: bool,
}

impl FromRow for KeyRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let (raw, canonical, message_key): (Option<i64>, _, _) = (row.at(2)?, row.at(3)?, row.at(4)?);
        let stored = raw.map(|raw| Fingerprint::stored(raw, canonical, message_key));
        Ok(Self {
            json: row.at(0)?,
            is_applied: row.at(1)?,
            stored,
            is_paused: row.at(5)?,
            has_standby: row.at(6)?,
        })
    }
}

/// Deletes the results of pruned keys. Only logs a failure: a result is unreadable without its key, and the next sweep
/// deletes it.
pub async fn prune<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    forgotten_before: Option<ProcessedAt>,
) {
    if let Some(before) = forgotten_before
        && let Err(failure) = prune_before(pool, consumer, before).await
    {
        tracing::warn!("failed to prune the stored results of expired keys: {failure}");
    }
}

async fn prune_before<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    before: ProcessedAt,
) -> Result<(), Failure> {
    loop {
        let deleted = delete_batch::<DB>(&mut *acquire(pool).await?, consumer, before).await?;
        if deleted < u64::from(BATCH) {
            return Ok(());
        }
    }
}

/// Deletes one batch of the results of keys that were processed before `before`, and returns their number.
pub(super) async fn delete_batch<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    before: ProcessedAt,
) -> Result<u64, Failure> {
    sql("
        DELETE FROM handstamp.results WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM handstamp.results WHERE consumer = $1 AND at < $2 ORDER BY at LIMIT $3))
            -- Checked again, for a result that was rewritten while this waited for it.
            AND consumer = $1 AND at < $2")
    .sqlite(
        "DELETE FROM handstamp.results WHERE (consumer, event_key) IN (
         SELECT consumer, event_key FROM handstamp.results WHERE consumer = $1 AND at < $2
         ORDER BY at LIMIT $3)",
    )
    .bind(consumer.0)
    .bind(before.0)
    .bind(i64::from(BATCH))
    .execute(connection)
    .timed::<DB>("deleting stored results")
    .await
}

/// What a stored reply keeps of its caller's id, so that an operator can erase it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerHash(pub(crate) [u8; 16]);

impl CallerHash {
    #[must_use]
    pub fn new(caller: &str) -> Self {
        Self(Sha256::digest(caller).first_chunk().copied().unwrap_or_default())
    }
}
