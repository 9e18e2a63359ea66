//! Finds the repeating timers that have an unfinished run.
//!
//! The ids of a timer's periods share their end, the *series*. It identifies a run even after the timer's job has changed.

use std::collections::{HashMap, HashSet};

use super::write::period_id;
use crate::db::{ConsumerId, expand, sql};
use crate::transaction::TransactionStore;

/// The characters of a period's id that hold its time. The other 22 are its series.
const TIME_LENGTH: usize = 14;

/// One snapshot covers both tables, because a postponed job moves between them. A job's first header is its id, which
/// follows 16 bytes of name and lengths. A job that has failed permanently has no `replay_at`.
const UNFINISHED: &str = "
    SELECT series FROM (
        SELECT {series_of_job} AS series FROM handstamp.dead_letters {indexed dead_letters_replay}
        WHERE consumer = $1 AND replay_at IS NOT NULL AND closed_at IS NULL
        UNION ALL
        SELECT substr(event_id, 15) FROM handstamp.timers {indexed timers_turn} WHERE consumer = $1 AND turn >= 0
    ) AS runs
    INTERSECT SELECT {wanted}";

/// Returns those of a consumer's timer names that have a waiting, running, retrying or postponed job.
/// It reads the consumer's backlog once.
pub(super) async fn unfinished<'a, DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    names: Vec<&'a str>,
) -> sqlx::Result<HashSet<&'a str>> {
    if names.is_empty() {
        return Ok(HashSet::new());
    }
    let names: HashMap<_, _> =
        names.into_iter().map(|name| (period_id(name, 0).split_off(TIME_LENGTH), name)).collect();
    let wanted: Vec<_> = names.keys().map(String::as_str).collect();
    let statement = sql(expand!(
        UNFINISHED,
        &[("series_of_job", "encode(substr(headers, 31, 22), 'escape')"), ("wanted", "unnest($2::text[])")]
    ))
    .sqlite(expand!(
        UNFINISHED,
        &[("series_of_job", "CAST(substr(headers, 31, 22) AS TEXT)"), ("wanted", "value FROM json_each($2)")]
    ));
    let found: Vec<String> = statement.bind(consumer.0).bind_list(wanted).fetch_all(connection).await?;
    Ok(found.iter().filter_map(|series| names.get(series).copied()).collect())
}
