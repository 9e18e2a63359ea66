//! Finds a round's events by their shards and ids.

use crate::db::{Dialect, Fragments, Statement};

/// Selects Kafka's events on PostgreSQL, given the parameters of [`bind_events`]. Neighbours share one index scan.
pub(super) const BY_ID: Fragments = &[(
    "select_events",
    "SELECT e.* FROM unnest($2::int2[], $3::int4[], $4::int4[]) AS near (shard, low, high),
     LATERAL (SELECT {columns} FROM handstamp.outbox
              WHERE shard = near.shard AND id BETWEEN $1[low] AND $1[high] AND id = ANY ($1[low:high]) OFFSET 0) AS e",
)];

/// The range of ids in one scan. It is narrow, because PostgreSQL 15 may apply `ANY` as a filter.
const SCAN_WIDTH: i64 = 1_024;

/// Binds the events' ids, and then each scan's shard and its first and last place among those ids.
pub(super) fn bind_events<DB: Dialect>(
    statement: Statement<DB>,
    mut events: Vec<(i16, i64)>,
) -> Statement<DB> {
    events.sort_unstable();
    let (mut shards, mut lows, mut highs) = (Vec::new(), Vec::new(), Vec::new());
    let mut place = 0_i32;
    for near in events.chunk_by(|one, next| (one.0, one.1 / SCAN_WIDTH) == (next.0, next.1 / SCAN_WIDTH)) {
        shards.push(near[0].0);
        lows.push(place + 1);
        place += i32::try_from(near.len()).unwrap_or_default();
        highs.push(place);
    }
    let ids: Vec<i64> = events.into_iter().map(|(_, id)| id).collect();
    statement.bind_list(ids).bind_list(shards).bind_list(lows).bind_list(highs)
}
