//! Compares what a batch writes with what its messages write in transactions of their own.
//!
//! A test's closure sees only committed data, and a commit cannot be undone. So the batch is read from inside its
//! transaction and rolled back. It runs twice, to find the columns that differ anyway: sequences, random ids, clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::time::Duration;

use sqlx::Pool;

use handstamp_core::message::{Arguments, Message};
use handstamp_inbox::api::DatabaseOf;
use handstamp_inbox::api::handler::Handler;
use handstamp_inbox::apply::{Batch, Consumer, Origin};
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::transaction::Connections;
use handstamp_inbox::transaction::footprint::{Footprint, Row};

/// An id that no dead letter has. Replaying it makes the transaction roll back after the handler has run.
pub(super) const NO_DEAD_LETTER: i64 = -1;

/// Runs the messages as one batch, twice, and rolls both back. Returns `None` if a worker would not commit that batch.
///
/// # Errors
/// If the handler ended its transaction.
pub(super) async fn dry_run<H: Handler<Arguments: Arguments>>(
    handler: &Consumer<DatabaseOf<H>>,
    pool: &Pool<DatabaseOf<H>>,
    messages: &[Message],
) -> Result<Option<[Footprint; 2]>, Failure> {
    // With `upsert` every redelivery calls the handler, so the single transactions are no fair comparison.
    if messages.len() < 2 || H::OPTIONS.upsert || H::OPTIONS.is_request || handler.waiting_batch_size() == 1 {
        return Ok(None);
    }
    let messages: Vec<_> = messages.iter().collect();
    let job = Batch { origin: Origin::replay(NO_DEAD_LETTER), ..Batch::direct() };
    let run = async || {
        handler.footprint().replace(Some(Footprint::default()));
        let result = handler.run(&Connections::of(pool), &messages, &job, Box::pin(pending())).await;
        let footprint = handler.footprint().replace(None);
        match result.map_err(|failed| failed.failure) {
            Err(failure) if failure.kind() == FailureKind::TransactionEnded => Err(failure),
            Err(failure) if failure.kind() == FailureKind::Superseded => Ok(footprint),
            _ => Ok(None),
        }
    };
    let Some(first) = run().await? else { return Ok(None) };
    // A clock that counts whole seconds must differ too, whether it truncates or rounds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(run().await?.map(|second| [first, second]))
}

/// Describes the first difference between the batch and the single transactions.
pub(super) fn difference([batch, again]: &[Footprint; 2], singles: &Footprint) -> Option<String> {
    let all = [batch, again, singles];
    let tables: BTreeSet<_> = all.iter().flat_map(|run| run.rows.keys().chain(run.deleted.keys())).collect();
    let found = tables.into_iter().find_map(|table| {
        let [batch, again, singles] = all.map(|run| run.deleted.get(table).copied().unwrap_or(0));
        if batch == again && batch != singles {
            return Some(format!(
                "{table} loses {batch} rows in a batch, and {singles} in single transactions"
            ));
        }
        let [batch, again, singles] = all.map(|run| run.rows.get(table).map_or(&[][..], Vec::as_slice));
        let columns = batch.iter().chain(singles).take(1).flat_map(Row::keys);
        let stable: Vec<_> =
            columns.filter(|column| count(batch, &[column]) == count(again, &[column])).collect();
        let [batch, again, singles] = [batch, again, singles].map(|rows| count(rows, &stable));
        let row = batch
            .keys()
            .chain(singles.keys())
            .find(|row| batch.get(*row) != singles.get(*row))
            .filter(|_| batch == again)?;
        let [batch, singles] = [&batch, &singles].map(|counts| counts.get(row).unwrap_or(&0));
        Some(format!(
            "{table} has the row {row} {batch} times after a batch, \
             and {singles} times after single transactions"
        ))
    })?;
    Some(format!(
        "{found}. A message's result depends on others in its transaction, through a temporary table, `SET LOCAL` or a \
         statement that combines them. Reset that state in every call, or set `batch = 1`"
    ))
}

/// Counts the rows by their values in these columns.
fn count(rows: &[Row], columns: &[&String]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for mut row in rows.iter().cloned() {
        row.retain(|column, _| columns.contains(&column));
        *counts.entry(serde_json::Value::Object(row).to_string()).or_default() += 1;
    }
    counts
}
