//! Finds the dead letters that block later rows of their order key.

use std::collections::BTreeMap;

use sqlx::Pool;

use super::may_run::MAY_RUN;
use crate::db::{Fragments, Timed as _, expand, prepare_search, sql};
use crate::failure::Failure;
use crate::transaction::{TransactionStore, begin_reading};

/// Whether the first open row of an order key blocks the others: it has failed, or is not scheduled.
pub(crate) const BLOCKS: Fragments = &[(
    "blocks first",
    "(SELECT f.replay_at IS NULL OR f.reason NOT IN ('stored', 'blocked', 'early')
      FROM handstamp.dead_letters f WHERE f.id = {first})",
)];

/// A row's place in a blocked order key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blocking {
    /// How many rows wait for it.
    pub blocks: u64,
    /// The dead letter for which it waits.
    pub blocked_by: Option<i64>,
}

/// Returns those of the rows `ids` whose order key is blocked. It counts a key's rows only for its dead letter.
pub async fn look_up<DB: TransactionStore>(
    pool: &Pool<DB>,
    ids: &[i64],
) -> Result<BTreeMap<i64, Blocking>, Failure> {
    let step = "looking up blocked messages";
    let failed = |error| Failure::environment(step, error);
    let mut transaction = begin_reading(pool).await.map_err(failed)?;
    let connection = &mut *transaction;
    prepare_search::<DB>(connection).timed::<DB>(step).await?;
    let rows: Vec<(i64, i64, i64)> = sql(expand!(
        "WITH shown AS MATERIALIZED (
            SELECT w.id, w.consumer, w.order_key,
                   CASE WHEN w.order_key IS NOT NULL AND w.closed_at IS NULL
                        THEN {lowest_of_key w.consumer, w.order_key, 0} END AS first_id
            FROM handstamp.dead_letters w WHERE w.id {in $1}
         )
         SELECT s.id, s.first_id, CASE WHEN s.id <> s.first_id THEN 0 ELSE (
             SELECT count(*) - 1 FROM handstamp.dead_letters b {indexed dead_letters_order}
             WHERE b.consumer = s.consumer AND b.order_key = s.order_key AND b.closed_at IS NULL) END
         FROM shown s WHERE {blocks s.first_id}",
        MAY_RUN,
        BLOCKS
    ))
    .bind_list(ids)
    .fetch_all(connection)
    .timed::<DB>(step)
    .await?;
    transaction.commit().await.map_err(failed)?;
    let places = rows.into_iter().map(|(id, first, behind)| {
        (id, Blocking { blocks: behind.unsigned_abs(), blocked_by: (id != first).then_some(first) })
    });
    Ok(places.collect())
}
