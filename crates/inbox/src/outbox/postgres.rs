//! The relay's statements. `schema/statements/relay.postgres.sql` has the reads expanded.

use sqlx::{PgConnection, Postgres};

use super::by_id::{BY_ID, bind_events};
use super::reads::{READS, statements};
use super::{OutboxStore, RefusedEvent};
use crate::db::schema::query;
use crate::db::{Fragments, FromRow, Template, expand, sql};
use handstamp_core::sink::KAFKA;
use handstamp_flow::relay::{Read, ReadPart, Round};

const DIALECT: Fragments = &[
    (
        "each_part query",
        "{parameters}
         SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
                             AS part (part_shard, part_topic, part_key, part_floor, part_limit),
         LATERAL ({{query}}) AS found",
    ),
    ("part field", "part_{field}"),
    ("topic_order name", "hashtextextended({name}, 0)"),
    ("part_topic_order", "{topic_order part_topic}"),
    (
        "key",
        "CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
              WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END",
    ),
    ("no_key", "''::bytea"),
    ("index", ""),
];
const OF_KAFKA: Fragments = &[
    ("table", "handstamp.outbox"),
    ("is_in_shard", "e.shard = part_shard"),
    ("from_floor_by_id", "e.shard = part_shard AND e.id >= part_floor ORDER BY e.id"),
];
const OF_SINK: Fragments = &[
    ("table", "handstamp.sink_outbox"),
    ("is_in_shard", "e.destination = :sink"),
    // With `=`, the planner might walk the primary key through other destinations' backlogs.
    (
        "from_floor_by_id",
        "(e.destination, e.id) >= (:sink, part_floor) AND e.destination <= :sink ORDER BY e.destination, e.id",
    ),
];

static FOR_KAFKA: [Template; 4] = statements(&[READS, DIALECT, OF_KAFKA]);
static FOR_SINK: [Template; 4] = statements(&[READS, DIALECT, OF_SINK]);

impl OutboxStore for Postgres {
    async fn read_outbox<T: FromRow + Send>(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        floors: &[i64],
    ) -> sqlx::Result<Vec<T>> {
        fn column<C>(read: &Read, value: impl Fn(&ReadPart) -> C) -> Vec<C> {
            read.parts.iter().map(value).collect()
        }
        let statements = if destination == KAFKA { &FOR_KAFKA } else { &FOR_SINK };
        let floor = |shard: i16| floors.get(usize::from(shard.unsigned_abs())).copied().unwrap_or(0);
        sql(statements[read.kind as usize].text())
            .bind(destination)
            .bind_list(&round.topics)
            .bind(round.retries)
            .bind_list(&read.suspects)
            .bind_list(column(read, |part| part.start.shard))
            .bind_list(column(read, |part| part.start.topic.clone()))
            .bind_list(column(read, |part| part.start.value.clone()))
            .bind_list(column(read, |part| floor(part.start.shard)))
            .bind_list(column(read, |part| i64::try_from(part.limit).unwrap_or(i64::MAX)))
            .fetch_all(connection)
            .await
    }

    async fn delete_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        if destination == KAFKA {
            let delete = expand!(
                "DELETE FROM handstamp.outbox WHERE ctid = ANY (ARRAY({select_events}))",
                BY_ID,
                &[("columns", "ctid")]
            );
            return bind_events::<Self>(sql(delete), events.to_vec()).execute(connection).await.map(drop);
        }
        let ids: Vec<i64> = events.iter().map(|&(_, id)| id).collect();
        let delete = query("DELETE FROM handstamp.sink_outbox WHERE id = ANY ($1)").persistent(false);
        delete.bind(ids).execute(connection).await.map(drop)
    }

    async fn defer_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        let update = match destination {
            KAFKA => query(
                "UPDATE handstamp.outbox o SET error = refused.error, retry_at = now() + make_interval(secs => again_in)
                 FROM unnest($1::int2[], $2::int8[], $3::text[], $4::int4[]) AS refused (shard, id, error, again_in)
                 WHERE o.shard = refused.shard AND o.id = refused.id",
            )
            .bind(events.iter().map(|event| event.shard).collect::<Vec<_>>()),
            _ => query(
                "UPDATE handstamp.sink_outbox o SET error = refused.error, retry_at = now() + make_interval(secs => again_in)
                 FROM unnest($1::int8[], $2::text[], $3::int4[]) AS refused (id, error, again_in)
                 WHERE o.id = refused.id",
            ),
        };
        let update = update
            .persistent(false)
            .bind(events.iter().map(|event| event.id).collect::<Vec<_>>())
            .bind(events.iter().map(|event| event.error.as_str()).collect::<Vec<_>>())
            .bind(events.iter().map(|event| event.retry_in_seconds).collect::<Vec<_>>());
        update.execute(connection).await.map(drop)
    }

    async fn lock_shards(connection: &mut PgConnection, ids: &[i64]) -> sqlx::Result<()> {
        // A relay that waits for a broker holds its shards for longer than the usual lock timeout.
        query("SET LOCAL lock_timeout = '20s'").execute(&mut *connection).await?;
        super::shards::restore::<Self>(connection).await?;
        query(
            "SELECT shard FROM handstamp.outbox_shards
             WHERE shard IN (SELECT shard FROM handstamp.outbox WHERE id = ANY ($1)) ORDER BY shard FOR UPDATE",
        )
        .bind(ids)
        .execute(&mut *connection)
        .await?;
        Ok(())
    }
}

#[test]
fn statements_match_their_snapshot() {
    let names =
        ["OLDEST", "TOPICS", "KEYS", "EVENTS", "SINK_OLDEST", "SINK_TOPICS", "SINK_KEYS", "SINK_EVENTS"];
    let all: Vec<_> = names.into_iter().zip(FOR_KAFKA.iter().chain(&FOR_SINK)).collect();
    crate::db::assert_snapshot::<Postgres>("relay.postgres.sql", &all);
}
