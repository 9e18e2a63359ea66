use std::collections::HashSet;

use futures_util::TryStreamExt as _;
use serde_json::Value;
use sqlx::query::Query;
use sqlx::sqlite::SqliteArguments;
use sqlx::{Sqlite, SqliteConnection};

use super::{OutboxStore, RefusedEvent, WaitingEvent};
use crate::db::{FromRow as _, Row, sql};
use handstamp_core::sink::KAFKA;
use handstamp_flow::relay::{Read, Readiness, Round};

/// Runs a query on a round's `events`. `?1` is the destination, `?2`, `?3` and `?4` are the round's `topics`,
/// `is_isolated` and `retries`, and `?5` is the lowest id.
macro_rules! with_events {
    ($destination:expr, $query:literal) => {
        match $destination {
            KAFKA => with_events!(@ "* FROM handstamp_outbox WHERE", $query),
            _ => with_events!(@ "*, NULL AS cluster FROM handstamp_sink_outbox WHERE destination = ?1 AND", $query),
        }
    };
    (@ $rows:literal, $query:literal) => {
        concat!(
            "WITH events AS NOT MATERIALIZED (
                 SELECT retry_at IS NOT NULL AND NOT (?4 AND retry_at <= unixepoch()) AS is_held, ", $rows, "
                 id >= ?5 AND (topic IN (SELECT value FROM json_each(?2))) = ?3
             )", $query
        )
    };
}

fn bind_round(
    text: &'static str,
    destination: &str,
    round: &Round,
    from: i64,
) -> Query<'static, Sqlite, SqliteArguments> {
    let topics = Value::from(round.topics.as_slice()).to_string();
    sqlx::query(text).bind(destination).bind(topics).bind(round.is_isolated).bind(round.retries).bind(from)
}

impl OutboxStore for Sqlite {
    async fn has_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> sqlx::Result<bool> {
        let text = with_events!(destination, "SELECT id FROM events WHERE NOT is_held ORDER BY id LIMIT 1");
        let first = bind_round(text, destination, round, floors.first().copied().unwrap_or(0));
        Ok(first.fetch_optional(connection).await?.is_some())
    }

    async fn waiting_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        max_bytes: usize,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        // Relays lease a whole destination, so there is one shard.
        let Some(part) = read.shards.first() else { return Ok(Vec::new()) };
        // Kafka's table has no index of refused events, so `blockers` scans it, but only for a read that skips held events.
        let text = with_events!(
            destination,
            ", blockers AS MATERIALIZED (
                 SELECT topic, message_key, min(id) AS id FROM events WHERE ?6 AND retry_at IS NOT NULL
                 GROUP BY topic, message_key
             )
             SELECT 0, e.id, e.event_id, e.topic, e.message_key, CASE WHEN NOT is_held THEN e.payload END AS payload,
                    e.headers, e.cluster, e.error, is_held, e.retry_at IS NOT NULL AS is_refused, e.id >= ?10 AND is_passed AS is_passed
             FROM (SELECT *, CASE WHEN topic IN (SELECT value FROM json_each(?7)) THEN TRUE WHEN ?8 = '[]' THEN FALSE
                                  ELSE hex(coalesce(message_key, event_id)) || ' ' || topic IN (SELECT value FROM json_each(?8))
                             END AS is_passed FROM events) e
             LEFT JOIN blockers b ON b.topic = e.topic AND b.message_key = e.message_key
             WHERE CASE WHEN e.is_passed THEN e.id >= ?10 ELSE NOT (?6 AND is_held) END AND coalesce(b.id >= e.id, TRUE)
             ORDER BY e.id LIMIT ?9"
        );
        let topics: Value = read.passed_topics.iter().map(|(_, topic)| topic.as_str()).collect();
        let keys: Value = read
            .passed_keys
            .iter()
            .map(|(_, topic, key)| format!("{} {topic}", hex::encode_upper(key)))
            .collect();
        let mut rows = bind_round(text, destination, round, part.from)
            .bind(part.skips_blocked)
            .bind(topics.to_string())
            .bind(keys.to_string())
            .bind(part.limit)
            .bind(part.until)
            .fetch(connection);
        let (mut events, mut bytes, mut blocked) = (Vec::new(), 0, HashSet::new());
        while bytes < max_bytes
            && let Some(row) = rows.try_next().await?
        {
            let row = Row::<Sqlite>::new(row);
            let (mut waiting, is_refused) = (WaitingEvent::from_row(&row)?, row.get("is_refused")?);
            if waiting.readiness == Readiness::Passed {
                events.push(waiting);
                break;
            }
            bytes += waiting.row().bytes;
            // The read starts at each key's oldest event, so it meets a refused one before those that it blocks.
            if (is_refused || !blocked.is_empty())
                && let Some(key) = &waiting.event.key
            {
                let key = (waiting.event.topic.clone(), key.clone());
                if blocked.contains(&key) {
                    waiting.readiness = Readiness::Blocked;
                } else if is_refused {
                    blocked.insert(key);
                }
            }
            events.push(waiting);
        }
        Ok(events)
    }

    async fn delete_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        let delete = match destination {
            KAFKA => "DELETE FROM handstamp.outbox WHERE id {in $1}",
            _ => "DELETE FROM handstamp.sink_outbox WHERE id {in $1}",
        };
        let ids: Vec<_> = events.iter().map(|&(_, id)| id).collect();
        sql(delete).bind_list(ids).execute(connection).await.map(drop)
    }

    async fn defer_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        let update = match destination {
            KAFKA => {
                "UPDATE handstamp_outbox AS o SET error = value ->> 1, retry_at = unixepoch() + (value ->> 2)
                 FROM json_each(?) WHERE o.id = value ->> 0"
            }
            _ => {
                "UPDATE handstamp_sink_outbox AS o SET error = value ->> 1, retry_at = unixepoch() + (value ->> 2)
                 FROM json_each(?) WHERE o.id = value ->> 0"
            }
        };
        let events: Value = events
            .iter()
            .map(|event| serde_json::json!([event.id, event.error, event.retry_in_seconds]))
            .collect();
        sqlx::query(update).bind(events.to_string()).execute(connection).await.map(drop)
    }

    async fn hold_shards(
        _: &mut SqliteConnection,
        _: &str,
        _: &Round,
        _: &[i64],
        _: i16,
    ) -> sqlx::Result<Option<Vec<i16>>> {
        Ok(None)
    }

    /// The outbox has no shards. A lease excludes other relays.
    async fn lock_shards(_: &mut SqliteConnection, _: &[i64]) -> sqlx::Result<()> {
        Ok(())
    }
}
