//! These writes commit asynchronously. Otherwise each would leave a backend waiting while a synchronous standby is
//! down.

use sqlx::PgConnection;
use uuid::Uuid;

use crate::store::consumers::ConsumerId;
use crate::store::heartbeats::MessageCounts;
use crate::store::schema::query;

/// Adds rows of counts to their activity buckets.
macro_rules! add_activity {
    ($rows:literal) => {
        concat!(
            "INSERT INTO handstamp.activity AS a (consumer, at, applied, duplicates, failed, parked) ",
            $rows,
            " ON CONFLICT (consumer, at) DO UPDATE
              SET applied = a.applied + excluded.applied, duplicates = a.duplicates + excluded.duplicates,
                  failed = a.failed + excluded.failed, parked = a.parked + excluded.parked"
        )
    };
}

pub(super) async fn write_heartbeat(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    worker: Uuid,
    totals: MessageCounts,
    status: &str,
) -> sqlx::Result<()> {
    // All parts of a statement share one snapshot, so `previous` is the row before the upsert.
    query(
        concat!(
            "WITH heartbeat AS (
                 INSERT INTO handstamp.heartbeats (consumer, worker, seen_at, applied, duplicates, failed, parked, status)
                 VALUES ($1, $2, floor(extract(epoch FROM now())), $3, $4, $5, $6, $7)
                 ON CONFLICT (consumer, worker) DO UPDATE
                 SET seen_at = excluded.seen_at, applied = $3, duplicates = $4, failed = $5, parked = $6, status = $7
                 RETURNING seen_at
             ), bucket AS (",
            add_activity!(
                "SELECT $1, heartbeat.seen_at / 10 * 10, $3 - coalesce(previous.applied, 0), $4 - coalesce(previous.duplicates, 0),
                        $5 - coalesce(previous.failed, 0), $6 - coalesce(previous.parked, 0)
                 FROM heartbeat LEFT JOIN handstamp.heartbeats previous ON previous.consumer = $1 AND previous.worker = $2
                 WHERE $3 + $4 + $5 + $6 > coalesce(previous.applied + previous.duplicates + previous.failed + previous.parked, 0)"
            ),
            ") SELECT set_config('synchronous_commit', 'off', true)"
        ),
    )
    .bind(consumer.0).bind(worker).bind(totals.applied).bind(totals.duplicates).bind(totals.failed).bind(totals.parked).bind(status)
    .execute(connection).await?;
    Ok(())
}

pub(super) async fn add_activity(
    connection: &mut PgConnection,
    consumer: ConsumerId,
    counts: MessageCounts,
) -> sqlx::Result<()> {
    let add = query(concat!(
        add_activity!("VALUES ($1, floor(extract(epoch FROM now()))::int8 / 10 * 10, $2, $3, $4, $5)"),
        " RETURNING set_config('synchronous_commit', 'off', true)"
    ));
    let MessageCounts { applied, duplicates, failed, parked } = counts;
    add.bind(consumer.0)
        .bind(applied)
        .bind(duplicates)
        .bind(failed)
        .bind(parked)
        .execute(connection)
        .await
        .map(drop)
}
