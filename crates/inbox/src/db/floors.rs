//! Raises [`IdFloors`] on PostgreSQL. Call these in the transaction that uses the floors, after `prepare_search`.

use super::{ConsumerId, Dialect, sql};
use handstamp_flow::Millis;
use handstamp_flow::poll::{IdFloors, IdStatus};

/// The most rows that a search for the floor of waiting messages reads from one index. Every lease waits for that search.
const MAX_ROWS: i64 = 1_000;

/// Returns the floor of a consumer's open messages that have an order key.
pub(crate) async fn of_waiting<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    floors: &mut IdFloors,
    now: Millis,
) -> sqlx::Result<i64> {
    let settled = observe::<DB>(connection, "dead_letters", floors, now).await?;
    let floor = floors.get().first().copied().filter(|floor| *floor > 1).unwrap_or(0);
    // Without a floor, a small backlog is read whole, which avoids the closed rows. Otherwise the floor moves up in id
    // order, which avoids the deleted rows below it.
    let first = sql("
        SELECT CASE WHEN $2 = 0 AND count(*) < $4 THEN min(id) ELSE (
            SELECT id FROM (
                SELECT id, consumer = $1 AND order_key IS NOT NULL AND closed_at IS NULL AS is_held,
                       row_number() OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS number
                FROM handstamp.dead_letters WHERE id BETWEEN $2 AND $3) AS above
            WHERE is_held OR number = $4 ORDER BY id LIMIT 1
        ) END
        FROM (SELECT id FROM handstamp.dead_letters
              WHERE $2 = 0 AND consumer = $1 AND order_key IS NOT NULL AND closed_at IS NULL
              ORDER BY order_key LIMIT $4) AS backlog");
    let first = first.bind(consumer.0).bind(floor).bind(settled).bind(MAX_ROWS).fetch_one(connection).await?;
    floors.raise(&[first]);
    Ok(floors.get()[0])
}

/// Returns the id up to which a later snapshot has every row of a table.
pub(crate) async fn observe<DB: Dialect>(
    connection: &mut DB::Connection,
    table: &str,
    floors: &mut IdFloors,
    now: Millis,
) -> sqlx::Result<i64> {
    let (epoch, last_id, writers): (_, _, Option<String>) = sql("SELECT * FROM handstamp.id_status($1, $2)")
        .bind(table)
        .bind(floors.probe_from(now))
        .fetch_one(connection)
        .await?;
    let writers = writers.map(|writers| writers.split_whitespace().map(str::to_owned).collect());
    Ok(floors.observe(now, IdStatus { epoch, last_id, writers }))
}
