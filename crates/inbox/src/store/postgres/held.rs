use sqlx::PgConnection;

use crate::store::consumers::ConsumerId;
use crate::store::dead_letters::{DeadLetter, letters};
use crate::store::schema::{query_as, query_scalar, raw_sql};
use crate::store::sql::sql;
use handstamp_flow::queue::{Page, Scan};

/// Lowers a floor to the rows that gained their order key, which it may have passed before. `$1` is the consumer.
macro_rules! floor {
    ($floor:literal) => {
        concat!(
            "(SELECT CASE WHEN ",
            $floor,
            " = 0 THEN 0 ELSE least(",
            $floor,
            ", (
                 SELECT id FROM handstamp.dead_letters
                 WHERE consumer = $1 AND gained_order_key AND order_key IS NOT NULL AND closed_at IS NULL
                 ORDER BY id + 0 LIMIT 1)) END)"
        )
    };
}

/// Whether the row `d` has no open predecessor. With `=` instead of a range, the primary key would also satisfy the
/// order, and the planner might walk it.
macro_rules! is_head {
    ($floor:literal) => {
        concat!(
            "(d.order_key IS NULL OR d.id = (
              SELECT b.id FROM handstamp.dead_letters b
              WHERE b.consumer = d.consumer AND (b.order_key, b.id) >= (d.order_key, ",
            floor!($floor),
            ") AND b.order_key <= d.order_key AND b.closed_at IS NULL
              ORDER BY b.order_key, b.id LIMIT 1))"
        )
    };
}

pub(super) async fn heads(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    order_keys: &[Vec<u8>],
    floor: i64,
) -> sqlx::Result<Vec<i64>> {
    let heads = query_scalar(concat!(
        "SELECT head.id FROM unnest($2::bytea[]) AS k, LATERAL (
             SELECT id FROM handstamp.dead_letters
             WHERE consumer = $1 AND (order_key, id) >= (k, ",
        floor!("$3"),
        ") AND order_key <= k AND closed_at IS NULL
             ORDER BY order_key, id LIMIT 1) AS head",
    ));
    heads.bind(consumer.0).bind(order_keys).bind(floor).fetch_all(connection).await
}

pub(super) async fn scan_due(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    scan: Scan,
    floor: i64,
) -> sqlx::Result<Page> {
    // Only the page's first row of a key can be its head. Each lookup skips all of the key's deleted rows for as long
    // as an older transaction is open, so one lookup per row would be quadratic.
    let page =
        query_as(concat!(
        "SELECT d.id, CASE WHEN d.order_key IS NOT NULL AND d.id > min(d.id) OVER (PARTITION BY d.order_key)
                           THEN false ELSE ", is_head!("$5"), " END
         FROM (SELECT id, consumer, order_key FROM handstamp.dead_letters
               WHERE consumer = $1 AND id + 0 > $2 AND id + 0 <= $3 AND replay_at <= now() AND closed_at IS NULL
                 AND attempts = 0 AND replays = 0
               ORDER BY id + 0 LIMIT $4) AS d
         ORDER BY d.id"
    ));
    let limit = i64::try_from(scan.limit).unwrap_or(i64::MAX);
    page.bind(consumer.0)
        .bind(scan.after)
        .bind(scan.until)
        .bind(limit)
        .bind(floor)
        .fetch_all(connection)
        .await
}

pub(super) async fn lease_held(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    ids: &[i64],
    seconds: i32,
    floor: i64,
) -> sqlx::Result<Vec<DeadLetter>> {
    // `IS TRUE` hides the condition from the partial indexes, which cannot look up an id. Losing a lease in a crash is
    // harmless.
    let leased = sql(concat!(
        "WITH due AS (", letters!(),
        "WHERE d.id = ANY ($4) AND (d.replay_at <= now() AND d.closed_at IS NULL) IS TRUE AND ", is_head!("$3"),
        " FOR UPDATE OF d SKIP LOCKED
         ), leased AS (
             UPDATE handstamp.dead_letters SET replay_at = now() + make_interval(secs => $2), taken = greatest(taken, 1)
             WHERE id = ANY (ARRAY(SELECT id FROM due))
         )
         SELECT *, set_config('synchronous_commit', 'off', true) FROM due ORDER BY id"
    ));
    leased.bind(consumer.0).bind(f64::from(seconds)).bind(floor).bind_list(ids).fetch_all(connection).await
}

pub(super) async fn prepare_search(connection: &mut PgConnection) -> sqlx::Result<()> {
    // A table grows from empty faster than its statistics are updated, so only an index that has a statement's order is
    // left to the planner. It then has no reason to plan again.
    let settings =
        "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off;
                    SET LOCAL enable_incremental_sort = off; SET LOCAL jit = off;
                    SET LOCAL plan_cache_mode = force_generic_plan";
    raw_sql(settings).execute(connection).await.map(drop)
}
