//! Copies a predecessor's ids into the inbox.

use std::mem::take;

use futures_util::TryStreamExt as _;
use sqlx::{AssertSqlSafe, Pool, SqlSafeStr as _};

use super::switches;
use crate::db::{Consumer, Row, Syntax, Timed as _, acquire, sql};
use crate::failure::{Failure, FailureKind, describe};
use crate::keys::layout::{self, InboxLayout};
use crate::keys::{self, ProcessedAt};
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore, begin_reading};
use handstamp_core::key::{Key, KeyError, KeyShape};

/// How many keys one transaction writes. A worker that claims one of them waits for it.
const CHUNK: usize = 5_000;
/// How often a chunk is repeated after a conflict with workers.
const CONFLICTS: u32 = 10;

/// What an import has done so far.
#[derive(Clone, Debug, Default)]
pub struct Imported {
    /// The rows that the query returned.
    pub ids: u64,
    /// The keys that the inbox did not have.
    pub new_keys: u64,
    /// The ids that cannot be a key of the consumer.
    pub refused: u64,
    /// The first of those, and why.
    pub first_refused: Option<(String, KeyError)>,
}

/// Imports the rows of `query`, which are an id and the time it was processed. It calls `progress` after each chunk, and
/// can be repeated.
pub async fn import<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &Consumer,
    query: &str,
    mut progress: impl FnMut(&Imported),
) -> Result<Imported, Failure> {
    let shape = shape(consumer)?;
    let now = keys::now::<DB>(&mut *acquire(pool).await?).await?;
    let unreadable = |error: sqlx::Error| {
        let text = format!("the query must return an id and a timestamp, and failed: {}", describe(&error));
        Failure::new(FailureKind::Configuration, text)
    };
    let mut reading =
        begin_reading(pool).await.map_err(|error| Failure::environment("importing ids", error))?;
    let time = match DB::SYNTAX {
        Syntax::Postgres => {
            let settings = "SET TRANSACTION READ ONLY; SET LOCAL statement_timeout = 0";
            DB::run_script(&mut reading, settings).timed::<DB>("importing ids").await?;
            "ceil(extract(epoch FROM at))::int8"
        }
        Syntax::Sqlite => "iif(typeof(at) = 'text', unixepoch(at), CAST(at AS integer))",
    };
    let source = query.trim().trim_end_matches(';');
    let select =
        format!("WITH imported (id, at) AS ({source}\n) SELECT CAST(id AS text), {time} FROM imported");
    let mut rows = DB::fetch(&mut reading, AssertSqlSafe(select).into_sql_str());
    let (mut imported, mut chunk) = (Imported::default(), Vec::new());
    while let Some(row) = rows.try_next().await.map_err(unreadable)? {
        let row = Row::<DB>::new(row);
        let (id, at): (Option<String>, Option<i64>) =
            (row.at(0).map_err(unreadable)?, row.at(1).map_err(unreadable)?);
        if imported.ids == 0 {
            switches::note_import(pool, consumer, query).await?;
        }
        imported.ids += 1;
        let id = id.unwrap_or_default();
        match shape.imported_keys(&id) {
            Ok(keys) => chunk.extend(keys.iter().map(|key| (Key::stored(key), stamp(at, now)))),
            Err(error) => {
                imported.refused += 1;
                imported.first_refused.get_or_insert((id, error));
            }
        }
        if chunk.len() >= CHUNK {
            imported.new_keys += write(pool, consumer, take(&mut chunk)).await?;
            progress(&imported);
        }
    }
    imported.new_keys += write(pool, consumer, chunk).await?;
    Ok(imported)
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
        transaction.commit().await.map(|()| inserted)
    };
    for _ in 0..CONFLICTS {
        match insert().await {
            Err(failure) if failure.is_locked() => {}
            result => return result,
        }
    }
    insert().await
}
