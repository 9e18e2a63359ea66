//! The relay's statements. `schema/statements/relay.sqlite.sql` has the reads expanded.

use serde_json::Value;
use sqlx::{Sqlite, SqliteConnection};

use super::reads::{READS, statements};
use super::{OutboxStore, RefusedEvent};
use crate::db::{Fragments, FromRow, Template, sql};
use handstamp_core::sink::KAFKA;
use handstamp_flow::relay::{Read, ReadPart, Round};

const DIALECT: Fragments = &[
    ("each_part query", "{parameters}\n{{query}}"),
    ("part field", ":{field}"),
    ("topic_order name", "{name}"),
    ("part_topic_order", ":topic"),
    ("key", "coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB))"),
    ("no_key", "x''"),
    ("from_floor_by_id", "{is_in_shard} ORDER BY e.id"),
];
const OF_KAFKA: Fragments =
    &[("table", "handstamp.outbox"), ("index", "{indexed outbox_keys}"), ("is_in_shard", "true")];
const OF_SINK: Fragments = &[
    ("table", "handstamp.sink_outbox"),
    ("index", "{indexed sink_outbox_keys}"),
    ("is_in_shard", "e.destination = :sink"),
];

static FOR_KAFKA: [Template; 4] = statements(&[READS, DIALECT, OF_KAFKA]);
static FOR_SINK: [Template; 4] = statements(&[READS, DIALECT, OF_SINK]);

impl OutboxStore for Sqlite {
    /// Runs one statement per part, because SQLite has no `LATERAL`. It needs no floors, because it keeps no deleted rows.
    async fn read_outbox<T: FromRow + Send>(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        _: &[i64],
    ) -> sqlx::Result<Vec<T>> {
        let statements = if destination == KAFKA { &FOR_KAFKA } else { &FOR_SINK };
        let mut rows = Vec::new();
        for ReadPart { start, limit } in &read.parts {
            let part = sql(statements[read.kind as usize].text())
                .bind(destination)
                .bind_list(&round.topics)
                .bind(round.retries)
                .bind_list(&read.suspects)
                .bind(start.shard)
                .bind(start.topic.as_str())
                .bind(start.value.as_slice())
                .bind(i64::MIN)
                .bind(i64::try_from(*limit).unwrap_or(i64::MAX));
            rows.append(&mut part.fetch_all(connection).await?);
        }
        Ok(rows)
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

    /// The outbox has no shards. A lease excludes other relays.
    async fn lock_shards(_: &mut SqliteConnection, _: &[i64]) -> sqlx::Result<()> {
        Ok(())
    }
}

#[test]
fn statements_match_their_snapshot() {
    let names =
        ["OLDEST", "TOPICS", "KEYS", "EVENTS", "SINK_OLDEST", "SINK_TOPICS", "SINK_KEYS", "SINK_EVENTS"];
    let all: Vec<_> = names.into_iter().zip(FOR_KAFKA.iter().chain(&FOR_SINK)).collect();
    crate::db::assert_snapshot::<Sqlite>("relay.sqlite.sql", &all);
}
