//! Raises [`IdFloors`] on PostgreSQL. Call these in the transaction that uses the floors, after `prepare_search`.

use super::{ConsumerId, Dialect, sql};
use handstamp_core::sink::KAFKA;
use handstamp_flow::Millis;
use handstamp_flow::poll::{IdFloors, IdStatus};

/// The most rows that a search for the floor of waiting messages reads from one index. Every lease waits for that search.
const MAX_ROWS: i64 = 1_000;

/// Raises the floor of each of a destination's shards. Returns whether it has any event.
pub(crate) async fn of_outbox<DB: Dialect>(
    connection: &mut DB::Connection,
    destination: &str,
    floors: &mut IdFloors,
    now: Millis,
) -> sqlx::Result<bool> {
    observe::<DB>(connection, if destination == KAFKA { "outbox" } else { "sink_outbox" }, floors, now)
        .await?;
    let firsts = match destination {
        KAFKA => sql("
            SELECT (SELECT id FROM handstamp.outbox WHERE shard = number AND id >= coalesce($1[number + 1], 0)
                    ORDER BY id LIMIT 1)
            FROM generate_series(0, 63) AS number"),
        sink => sql("
            SELECT (SELECT id FROM handstamp.sink_outbox
                    WHERE (destination, id) >= ($1, coalesce($2[1], 0)) AND destination <= $1
                    ORDER BY destination, id LIMIT 1)")
        .bind(sink),
    };
    let firsts = firsts.bind_list(floors.get()).fetch_all(connection).await?;
    floors.raise(&firsts);
    Ok(firsts.iter().any(Option::is_some))
}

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

async fn observe<DB: Dialect>(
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
