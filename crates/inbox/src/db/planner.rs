use sqlx::PgConnection;

use super::schema::raw_sql;

pub(crate) async fn prepare_search(connection: &mut PgConnection) -> sqlx::Result<()> {
    // A table grows from empty faster than its statistics are updated, so only an index that has a statement's order is
    // left to the planner. It then has no reason to plan again. To read one consumer's rows by id, write `consumer BETWEEN` and
    // order by both columns. With `=`, the primary key has that order too, and reads every other consumer's rows.
    // Write `ORDER BY … LIMIT 1` for `min` or `max`, which may be planned as a scan of the whole index.
    let settings =
        "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
                    SET LOCAL enable_incremental_sort = off; SET LOCAL jit = off;
                    SET LOCAL plan_cache_mode = force_generic_plan";
    raw_sql(settings).execute(connection).await.map(drop)
}
