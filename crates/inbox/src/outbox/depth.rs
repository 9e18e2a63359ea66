//! Counts the events that wait in the outbox.

use std::collections::BTreeMap;

use sqlx::Pool;

use super::{READING, unread};
use crate::db::{Dialect, FromRow, Row, Timed as _, prepare_search, sql, within};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, TransactionStore, begin_reading};
use handstamp_core::sink::KAFKA;

/// The outbox backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// The number of events, capped at 100,000.
    pub events: i64,
    /// How many of them the broker refused, up to 100,000.
    pub refused: i64,
    /// When the oldest was written, in Unix seconds.
    pub oldest: Option<i64>,
}

/// Returns the backlog for Kafka.
pub async fn depth<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Depth, Failure> {
    Ok(depths(pool).await?.remove(KAFKA).unwrap_or_default())
}

async fn of_kafka<DB: TransactionStore>(connection: &mut DB::Connection) -> Result<Depth, Failure> {
    let (events, refused, oldest) = sql("
        SELECT (SELECT count(*) FROM (SELECT FROM handstamp.outbox LIMIT 100000) AS counted),
               (SELECT count(*) FROM (SELECT FROM handstamp.outbox WHERE retry_at IS NOT NULL LIMIT 100000)
                AS refused),
               (SELECT extract(epoch FROM min(first.written_at))::int8
                FROM generate_series(0, 63) AS s (shard),
                     LATERAL (SELECT written_at FROM handstamp.outbox o WHERE o.shard = s.shard
                              ORDER BY o.id LIMIT 1) AS first)")
    .sqlite(
        "SELECT (SELECT count(*) FROM (SELECT 1 FROM handstamp.outbox LIMIT 100000)),
                (SELECT count(retry_at) FROM (SELECT retry_at FROM handstamp.outbox
                                              ORDER BY id LIMIT 100000)),
                (SELECT written_at FROM handstamp.outbox ORDER BY id LIMIT 1)",
    )
    .fetch_one(connection)
    .timed::<DB>(READING)
    .await?;
    Ok(Depth { events, refused, oldest })
}

/// Returns the backlog of each destination that has events.
pub async fn depths<DB: TransactionStore>(pool: &Pool<DB>) -> Result<BTreeMap<String, Depth>, Failure> {
    let mut transaction = within(HOUSEKEEPING, begin_reading(pool)).await.map_err(unread)?;
    let connection = &mut *transaction;
    prepare_search::<DB>(connection).timed::<DB>(READING).await?;
    let kafka = (KAFKA.to_owned(), of_kafka::<DB>(connection).await?);
    // The recursion finds the destinations without scanning their backlogs.
    let sinks: Vec<SinkDepth> = sql("
        WITH RECURSIVE sinks (name) AS (
            (SELECT destination FROM handstamp.sink_outbox ORDER BY destination LIMIT 1)
            UNION ALL
            SELECT (SELECT destination FROM handstamp.sink_outbox WHERE destination > name ORDER BY destination LIMIT 1)
            FROM sinks WHERE name IS NOT NULL
        )
        SELECT name, count(*), count(retry_at), extract(epoch FROM min(written_at))::int8
        FROM sinks, LATERAL (SELECT retry_at, written_at FROM handstamp.sink_outbox
                             WHERE destination BETWEEN name AND name ORDER BY destination, id LIMIT 100000) AS first
        GROUP BY name")
    .sqlite(
        "WITH RECURSIVE sinks (name) AS (
             SELECT min(destination) FROM handstamp.sink_outbox
             UNION ALL
             SELECT (SELECT min(destination) FROM handstamp.sink_outbox WHERE destination > name)
             FROM sinks WHERE name IS NOT NULL
         )
         SELECT name, count(*), count(retry_at), min(written_at)
         FROM sinks CROSS JOIN handstamp.sink_outbox
         WHERE id IN (SELECT id FROM handstamp.sink_outbox WHERE destination = name
                      ORDER BY id LIMIT 100000)
         GROUP BY name",
    )
    .fetch_all(connection)
    .timed::<DB>(READING)
    .await?;
    transaction.commit().timed::<DB>(READING).await?;
    let sinks = sinks.into_iter().map(|sink| (sink.name, sink.depth));
    Ok(sinks.chain([kafka]).filter(|(_, depth)| depth.events > 0).collect())
}

struct SinkDepth {
    name: String,
    depth: Depth,
}

impl FromRow for SinkDepth {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.at(0)?,
            depth: Depth { events: row.at(1)?, refused: row.at(2)?, oldest: row.at(3)? },
        })
    }
}
