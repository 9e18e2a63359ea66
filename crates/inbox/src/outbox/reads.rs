//! The statements of a [`Read`](super::Read), for both databases. `schema/statements/relay.*.sql` has them expanded.

use crate::db::{Fragments, Template};

/// Returns a statement for each `ReadKind`, in its order. The fragments define the table `e`, its index `…_keys`, and
/// how `each_part` runs a query.
pub(super) const fn statements(fragments: &'static [Fragments]) -> [Template; 4] {
    [
        Template::new("{each_part oldest}", fragments),
        Template::new("{each_part topics}", fragments),
        Template::new("{each_part keys}", fragments),
        Template::new("{each_part events}", fragments),
    ]
}

pub(super) const READS: Fragments = &[
    ("parameters", "-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit"),
    ("oldest", "SELECT {summary} FROM {table} e WHERE {from_floor_by_id} LIMIT {part limit}"),
    (
        "topics",
        "WITH RECURSIVE {ring topic, true} SELECT {part shard}, place, {no_key} FROM topic_ring
         WHERE CASE WHEN place IS NULL OR place {in :topics} THEN false ELSE EXISTS (
             WITH RECURSIVE walk (topic, steps) AS (SELECT topic_ring.place, {spare_steps}), {key_ring} SELECT 1 {from_ready_keys}) END
         LIMIT {part limit}",
    ),
    (
        "keys",
        "WITH RECURSIVE walk (topic, steps) AS (SELECT {part topic}, {part limit} + {spare_steps}), {key_ring}
         SELECT {part shard}, {part topic}, place {from_ready_keys} LIMIT {part limit}",
    ),
    (
        "events",
        "SELECT {summary} {from_index} AND {topic_order e.topic} = {part_topic_order} AND {key} = {part key}
         ORDER BY e.id + 0 LIMIT {part limit}",
    ),
    (
        "summary",
        "{part shard}, e.topic, {key}, e.id, coalesce(length(e.payload), 0)::int8 + length(e.headers), {is_deferred},
         CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END",
    ),
    // It was refused, and waits for its retry.
    ("is_deferred", "(e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= {now}))"),
    (
        "from_index",
        "FROM {table} e {index} WHERE length(e.topic) >= 0 AND {is_in_shard} AND e.id + 0 >= {part floor}",
    ),
    // Visits each topic or key once, with one index lookup each, and ends with a null. It runs only as far as it is read.
    (
        "ring of, continues",
        "{of}_ring (place, origin, step) AS (
             SELECT place, place, 1 FROM (SELECT {next_{of} start.place} AS place FROM (SELECT {part {of}} AS place) AS start LIMIT 1) AS first
             UNION ALL
             SELECT nullif({next_{of} {of}_ring.place}, origin), origin, step + 1 FROM {of}_ring WHERE place IS NOT NULL AND {continues})",
    ),
    (
        "next_topic last",
        "coalesce(
             (SELECT e.topic {from_index} AND {topic_order e.topic} > {topic_order {last}} ORDER BY {topic_order e.topic} LIMIT 1),
             (SELECT e.topic {from_index} ORDER BY {topic_order e.topic} LIMIT 1))",
    ),
    // Passing deferred events here saves two lookups for each key that has no others.
    (
        "next_key last",
        "coalesce(
             (SELECT {key} {from_topic} AND NOT {is_deferred} AND {key} > {last} ORDER BY 1 LIMIT 1),
             (SELECT {key} {from_topic} AND NOT {is_deferred} ORDER BY 1 LIMIT 1))",
    ),
    ("key_ring", "{ring key, step < (SELECT steps FROM walk)}"),
    // Few, because a round may spend them on every topic of every shard.
    ("spare_steps", "32"),
    ("from_topic", "{from_index} AND {topic_order e.topic} = (SELECT {topic_order walk.topic} FROM walk)"),
    (
        "from_ready_keys",
        "FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
             SELECT NOT ({is_deferred} OR e.id {in :suspects}) {from_topic} AND {key} = key_ring.place ORDER BY e.id + 0 LIMIT 1)",
    ),
];
