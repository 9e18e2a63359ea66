//! Copies a predecessor's ids into the inbox.

use std::mem::{replace, take};

use futures_util::TryStreamExt as _;
use sqlx::{AssertSqlSafe, Pool, SqlSafeStr as _};

use super::old_table::OldTable;
use super::switches;
use crate::db::{Consumer, Row, Syntax, Timed as _, acquire, sql};
use crate::failure::{Failure, FailureKind, describe};
use crate::keys::layout::{self, InboxLayout};
use crate::keys::{self, ProcessedAt};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::key::{Key, KeyError, KeyShape};

/// How many ids one transaction writes. A worker that claims one of them waits for it.
const CHUNK: usize = 5_000;
/// How many ids one transaction looks up through a claim, with a statement for each.
const LOOKUPS: usize = 250;
/// The most characters of an id in an error.
const EXAMPLE_LENGTH: usize = 100;
/// How often a chunk is repeated after a conflict with workers.
const CONFLICTS: u32 = 10;

const RESPELLED: &str = "the ids are UUIDs, but the consumer's key is text, which matches only one spelling: use `key = uuid(…)` or, \
                         if every producer writes lower case with hyphens, cast the id to text in the query";

/// What an import has done so far.
#[derive(Clone, Debug, Default)]
pub struct Imported {
    /// The rows that the query returned, except the `foreign` ones.
    pub ids: u64,
    /// The rows whose ids the claim of an open switch does not find. They are not imported.
    pub foreign: u64,
    /// The keys that the inbox did not have.
    pub new_keys: u64,
    /// The ids that cannot be a key of the consumer.
    pub refused: u64,
    /// The first of those, and why.
    pub first_refused: Option<(String, KeyError)>,
}

/// Imports the rows of `query`, which are an id and the time it was processed. It calls `progress` after each chunk, and
/// can be repeated. While a switch is open, it imports only the ids that its claim finds.
pub async fn import<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    query: &str,
    progress: impl FnMut(&Imported),
) -> Result<Imported, Failure> {
    read(pool, consumer, query, true, progress).await
}

/// Returns how many keys [`import`] would add. Writes nothing.
pub async fn count_missing<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    query: &str,
) -> Result<u64, Failure> {
    Ok(read(pool, consumer, query, false, |_| {}).await?.new_keys)
}

async fn read<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    query: &str,
    commits: bool,
    mut progress: impl FnMut(&Imported),
) -> Result<Imported, Failure> {
    let shape = shape(consumer)?;
    let switch = switches::find(pool, consumer.id).await?.filter(|switch| switch.is_open);
    let table = switch.and_then(|switch| switch.claim).map(OldTable::new);
    let now = keys::now::<DB>(&mut *acquire(pool).await?).await?;
    let unreadable = |error: sqlx::Error| {
        let text = format!("the query must return an id and a timestamp, and failed: {}", describe(&error));
        Failure::new(FailureKind::Configuration, text)
    };
    let mut reading =
        begin_reading(pool).await.map_err(|error| Failure::environment("importing ids", error))?;
    let time = match DB::SYNTAX {
        Syntax::Postgres => {
            let settings = "
                SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = 0; SET LOCAL idle_in_transaction_session_timeout = 0;
                SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) IS NOT NULL";
            DB::run_script(&mut reading, settings).timed::<DB>("importing ids").await?;
            "ceil(extract(epoch FROM at))::int8, pg_typeof(id) = 'uuid'::regtype"
        }
        Syntax::Sqlite => "iif(typeof(at) = 'text', unixepoch(at), CAST(at AS integer)), false",
    };
    let source = query.trim().trim_end_matches(';');
    let select =
        format!("WITH imported (id, at) AS ({source}\n) SELECT CAST(id AS text), {time} FROM imported");
    let mut rows = DB::fetch(&mut reading, AssertSqlSafe(select).into_sql_str());
    let (mut imported, mut chunk, mut is_noted) = (Imported::default(), Vec::new(), false);
    loop {
        let row = rows.try_next().await.map_err(unreadable)?.map(Row::<DB>::new);
        if let Some(row) = &row {
            let (id, at): (Option<String>, Option<i64>) =
                (row.at(0).map_err(unreadable)?, row.at(1).map_err(unreadable)?);
            if shape == KeyShape::Text && row.at::<bool>(2).map_err(unreadable)? {
                return Err(Failure::new(FailureKind::Configuration, RESPELLED));
            }
            chunk.push((id.unwrap_or_default(), stamp(at, now)));
            if chunk.len() < CHUNK {
                continue;
            }
        }
        if commits && !chunk.is_empty() && !replace(&mut is_noted, true) {
            switches::note_import(pool, consumer, query).await?;
        }
        let read = chunk.len();
        let own = own_ids(pool, table.as_ref(), take(&mut chunk)).await?;
        imported.foreign += (read - own.len()) as u64;
        let keys = imported.keys_of(&shape, &consumer.key_definition, own);
        imported.new_keys += write(pool, consumer, keys, commits).await?;
        if row.is_none() {
            return Ok(imported);
        }
        progress(&imported);
    }
}

impl Imported {
    /// Counts ids, and returns their stored keys.
    fn keys_of(
        &mut self,
        shape: &KeyShape,
        definition: &str,
        ids: Vec<(String, ProcessedAt)>,
    ) -> Vec<(Vec<u8>, ProcessedAt)> {
        let is_unquoted = definition.trim_start_matches("uuid(").starts_with("unquoted(");
        let mut stored = Vec::new();
        for (id, at) in ids {
            self.ids += 1;
            let unquoted = is_unquoted.then(|| serde_json::from_str::<String>(&id).ok()).flatten();
            match shape.imported_keys(unquoted.as_ref().unwrap_or(&id)) {
                Ok(keys) => stored.extend(keys.iter().map(|key| (Key::stored(key), at))),
                Err(error) => {
                    self.refused += 1;
                    self.first_refused
                        .get_or_insert_with(|| (id.chars().take(EXAMPLE_LENGTH).collect(), error));
                }
            }
        }
        stored
    }
}

/// Returns the ids that the claim finds, or all if there is none.
async fn own_ids<DB: TransactionStore>(
    pool: &Pool<DB>,
    table: Option<&OldTable>,
    mut rows: Vec<(String, ProcessedAt)>,
) -> Result<Vec<(String, ProcessedAt)>, Failure> {
    let Some(table) = table else { return Ok(rows) };
    let mut found = Vec::new();
    for part in rows.chunks(LOOKUPS) {
        let ids: Vec<_> = part.iter().map(|(id, _)| id.as_str()).collect();
        found.extend(despite_conflicts(async || table.has(pool, &ids).await).await?);
    }
    let mut found = found.into_iter();
    rows.retain(|_| found.next() == Some(true));
    Ok(rows)
}

async fn despite_conflicts<T>(transaction: impl AsyncFn() -> Result<T, Failure>) -> Result<T, Failure> {
    for _ in 0..CONFLICTS {
        match transaction().await {
            Err(failure) if failure.is_locked() => {}
            result => return result,
        }
    }
    transaction().await
}

fn shape(consumer: &Consumer) -> Result<KeyShape, Failure> {
    let Consumer { name, key_definition, .. } = consumer;
    let (definition, layout) = layout::split(key_definition);
    let text = match KeyShape::of(definition) {
        Some(shape) if layout == InboxLayout::Together => return Ok(shape),
        Some(_) => format!(
            "consumer `{name}` has daily tables: import without `inbox = by_day`, then run \
             `handstamp consumers move {name} --by-day`"
        ),
        None => format!("consumer `{name}` has the key {key_definition}, which this version does not know"),
    };
    Err(Failure::new(FailureKind::Configuration, text))
}

/// An unknown or future time counts as now, so that the key is retained for a whole window.
fn stamp(unix: Option<i64>, now: ProcessedAt) -> ProcessedAt {
    now.before(unix.map_or(0, |unix| now.unix().saturating_sub(unix).max(0)))
}

/// Returns how many of the keys were new.
async fn write<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    mut chunk: Vec<(Vec<u8>, ProcessedAt)>,
    commits: bool,
) -> Result<u64, Failure> {
    // Claims lock their keys in this order too.
    chunk.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let rows: Vec<_> = chunk.into_iter().map(|(key, at)| format!("{} {}", at.0, hex::encode(key))).collect();
    let insert = async || {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let inserted = sql("
            INSERT INTO handstamp.inbox (at, consumer, key)
            SELECT split_part(value, ' ', 1)::int4, $1, decode(split_part(value, ' ', 2), 'hex') FROM unnest($2::text[]) AS value
            ON CONFLICT DO NOTHING")
        .sqlite(
            "INSERT INTO handstamp.inbox (at, consumer, key)
             SELECT CAST(value AS integer), $1, unhex(substr(value, instr(value, ' ') + 1)) FROM json_each($2)
             WHERE true ON CONFLICT DO NOTHING",
        )
        .bind(consumer.id.0)
        .bind_list(&rows)
        .execute(transaction.connection())
        .timed::<DB>("importing ids")
        .await?;
        if !commits {
            return transaction
                .rollback()
                .await
                .map(|()| inserted)
                .map_err(|error| Failure::environment("counting ids", error));
        }
        transaction.commit().await.map(|()| inserted)
    };
    despite_conflicts(insert).await
}
