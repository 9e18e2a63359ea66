//! The relay's statements. `schema/statements/relay.sqlite.sql` has the reads expanded.

use std::collections::HashSet;

use futures_util::TryStreamExt as _;
use serde_json::Value;
use sqlx::query::Query;
use sqlx::sqlite::SqliteArguments;
use sqlx::{Sqlite, SqliteConnection};

use super::{OutboxStore, RefusedEvent, WaitingEvent};
use crate::db::{Fragments, FromRow as _, Row, Template, sql};
use handstamp_core::sink::KAFKA;
use handstamp_flow::relay::{Read, Readiness, Round};

const EVENTS: Fragments = &[(
    "events",
    "events AS NOT MATERIALIZED (
         SELECT retry_at IS NOT NULL AND NOT (:retries AND retry_at <= unixepoch()) AS is_blocked, {rows_where}
           id >= :floor AND (topic IN (SELECT value FROM json_each(:topics))) = :is_isolated)",
)];
const OF_KAFKA: Fragments = &[("rows_where", "* FROM handstamp_outbox WHERE")];
const OF_SINK: Fragments =
    &[("rows_where", "*, NULL AS cluster FROM handstamp_sink_outbox WHERE destination = :sink AND")];

const ANY: &str = "
    -- :sink, :topics, :is_isolated, :retries, :floor
    WITH {events} SELECT id FROM events WHERE NOT is_blocked ORDER BY id LIMIT 1";
static ANY_FOR_KAFKA: Template = Template::new(ANY, &[EVENTS, OF_KAFKA]);
static ANY_FOR_SINK: Template = Template::new(ANY, &[EVENTS, OF_SINK]);

/// Kafka's table has no index of refused events, so `blockers` scans it, but only for a read that skips blocked events.
const READ: &str = "
    -- :sink, :topics, :is_isolated, :retries, :floor, :skips_blocked, :passed_topics, :passed_keys, :limit, :until
    WITH {events}, blockers AS MATERIALIZED (
        SELECT topic, message_key, min(id) AS id FROM events WHERE :skips_blocked AND retry_at IS NOT NULL
        GROUP BY topic, message_key
    )
    SELECT 0, e.id, e.event_id, e.topic, e.message_key, CASE WHEN NOT is_blocked THEN e.payload END AS payload, e.headers,
           e.cluster, e.error, is_blocked, e.retry_at IS NOT NULL AS is_refused, e.id >= :until AND is_passed AS is_passed
    FROM (SELECT *, CASE WHEN topic IN (SELECT value FROM json_each(:passed_topics)) THEN TRUE
                         WHEN :passed_keys = '[]' THEN FALSE
                         ELSE hex(coalesce(message_key, event_id)) || ' ' || topic IN (SELECT value FROM json_each(:passed_keys))
                    END AS is_passed FROM events) e
    LEFT JOIN blockers b ON b.topic = e.topic AND b.message_key = e.message_key
    WHERE CASE WHEN e.is_passed THEN e.id >= :until ELSE NOT (:skips_blocked AND is_blocked) END AND coalesce(b.id >= e.id, TRUE)
    ORDER BY e.id LIMIT :limit";
static READ_FOR_KAFKA: Template = Template::new(READ, &[EVENTS, OF_KAFKA]);
static READ_FOR_SINK: Template = Template::new(READ, &[EVENTS, OF_SINK]);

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
        let text = if destination == KAFKA { ANY_FOR_KAFKA.text() } else { ANY_FOR_SINK.text() };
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
        let text = if destination == KAFKA { READ_FOR_KAFKA.text() } else { READ_FOR_SINK.text() };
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

    async fn lock_free_shards(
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

#[test]
fn statements_match_their_snapshot() {
    let all = [
        ("ANY_FOR_KAFKA", &ANY_FOR_KAFKA),
        ("ANY_FOR_SINK", &ANY_FOR_SINK),
        ("READ_FOR_KAFKA", &READ_FOR_KAFKA),
        ("READ_FOR_SINK", &READ_FOR_SINK),
    ];
    crate::db::assert_snapshot::<Sqlite>("relay.sqlite.sql", &all);
}
