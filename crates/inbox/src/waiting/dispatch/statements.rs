//! The statements that search for waiting work. `schema/statements/` has them expanded, ready for psql.

use crate::db::{Fragments, Template};
use crate::waiting::ROW;
use crate::waiting::may_run::MAY_RUN;

/// Selects each key among a page of due rows, and then a summary. It leaves out an order key whose first row is neither
/// due nor taken.
const SCAN: &str = "
    -- :consumer, :after_micros, :after_id, :limit, :floor
    WITH page AS MATERIALIZED (
        SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN {share_key} END AS turn
        FROM handstamp.dead_letters d {indexed {index}}
        WHERE d.consumer = :consumer AND (d.replay_at, d.id) > ({from_micros :after_micros}, :after_id)
          AND {is_due} AND {is_listed}
        ORDER BY d.replay_at, d.id LIMIT :limit
    ), keys AS MATERIALIZED (
        SELECT order_key, turn, min(replay_at) AS replay_at FROM page GROUP BY order_key, turn
    )
    SELECT order_key, turn, {micros replay_at} AS micros, 0::int8 AS id, 0::int8 AS total, 0::int8 AS now_micros, NULL::bytea
    FROM keys k WHERE order_key IS NULL OR (
        SELECT {is_due} OR {is_taken} FROM handstamp.dead_letters d
        WHERE d.id = {first_of_key k.order_key, :floor})
    UNION ALL
    SELECT NULL, NULL, coalesce({micros max(replay_at)}, 0),
           (SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
           count(*), {micros {now}}, NULL
    FROM page";
pub(super) const RETRIES: &[Fragments] =
    &[MAY_RUN, &[("index", "dead_letters_due"), ("is_listed", "{is_retry}")]];
pub(super) const UNTRIED: &[Fragments] =
    &[MAY_RUN, &[("index", "dead_letters_keyed"), ("is_listed", "{is_untried_with_key}")]];
pub(super) static SCAN_RETRIES: Template = Template::new(SCAN, RETRIES);
pub(super) static SCAN_UNTRIED: Template = Template::new(SCAN, UNTRIED);

/// Selects the key of the newest untried row that may run, among the last thousand that have a key.
pub(super) static NEWEST_KEY: Template = Template::new(
    "-- :consumer, :floor
     SELECT order_key, turn, CASE WHEN turn < -1 THEN tenant END FROM (
         SELECT d.id, d.replay_at, d.order_key, d.turn, d.tenant FROM handstamp.dead_letters d {indexed dead_letters_keyed}
         WHERE d.consumer = :consumer AND {is_due} AND {is_untried_with_key}
         ORDER BY d.replay_at DESC, d.id DESC LIMIT 1000) AS k
     WHERE order_key IS NULL OR id = {first_of_key k.order_key, :floor} ORDER BY replay_at DESC, id DESC LIMIT 1",
    &[MAY_RUN],
);

/// Selects the first rows of order keys. Two workers can see different first jobs of a key. With the advisory lock, the second
/// sees the lease of the first.
pub(super) static FIRST_ROWS: Template = Template::new(
    "-- :consumer, :keys, :floor
     SELECT d.order_key, d.id, coalesce(length(d.payload), 0)::int8, {is_retry}, {is_taken},
            CASE WHEN {is_due} THEN CASE WHEN d.source = 'apply'
                THEN pg_try_advisory_xact_lock(hashtextextended(encode(d.order_key, 'hex'), d.consumer)) ELSE true END END,
            CASE WHEN d.turn < -1 THEN d.tenant END
     FROM handstamp.dead_letters d
     WHERE d.id = ANY (ARRAY(SELECT {first_of_key k.order_key, :floor}
                             FROM (SELECT decode(unnest(:keys::text[]), 'hex') AS order_key) AS k))",
    &[MAY_RUN],
);
pub(super) static FIRST_ROWS_ON_SQLITE: Template = Template::new(
    "-- :consumer, :keys, :floor
     SELECT d.order_key, d.id, coalesce(length(d.payload), 0)::int8, {is_retry}, {is_taken}, CASE WHEN {is_due} THEN true END,
            CASE WHEN d.turn < -1 THEN d.tenant END
     FROM handstamp.dead_letters d
     WHERE d.id IN (SELECT {first_of_key k.order_key, :floor}
                    FROM (SELECT unhex(value) AS order_key FROM json_each(:keys)) AS k)",
    &[MAY_RUN],
);

/// Selects due rows of each unordered key, after that key's position.
const DUE: &str = "
    -- :consumer, :keys, :after_micros, :after_ids, :is_retry, :limit
    SELECT t.turn, {micros next.replay_at}, next.id, next.bytes
    FROM unnest(:keys::int4[], :after_micros::int8[], :after_ids::int8[]) AS t (turn, micros, id),
         LATERAL (SELECT d.id, d.replay_at, coalesce(length(d.payload), 0)::int8 AS bytes {from_due}) AS next";
const DUE_ON_SQLITE: &str = "
    -- :consumer, :keys, :after_micros, :after_ids, :is_retry, :limit
    WITH t AS MATERIALIZED (
        SELECT value AS turn, :after_micros ->> key AS micros, :after_ids ->> key AS id FROM json_each(:keys))
    SELECT t.turn, {micros next.replay_at}, next.id, coalesce(length(next.payload), 0)
    FROM t CROSS JOIN handstamp.dead_letters next ON next.id IN (SELECT d.id {from_due})";
const FROM_DUE: &str = "
    FROM handstamp.dead_letters d {indexed dead_letters_turns}
    WHERE d.consumer = :consumer AND d.order_key IS NULL AND {is_retry} = :is_retry AND {share_key} = t.turn
      AND (d.replay_at, d.id) > ({from_micros t.micros}, t.id) AND {is_due}
    ORDER BY d.replay_at {direction}, d.id {direction} LIMIT :limit {FOR UPDATE SKIP LOCKED}";
const ASCENDING: &[Fragments] = &[MAY_RUN, &[("from_due", FROM_DUE), ("direction", "ASC")]];
const DESCENDING: &[Fragments] = &[MAY_RUN, &[("from_due", FROM_DUE), ("direction", "DESC")]];
pub(super) static OLDEST: Template = Template::new(DUE, ASCENDING);
pub(super) static OLDEST_ON_SQLITE: Template = Template::new(DUE_ON_SQLITE, ASCENDING);
pub(super) static NEWEST: Template = Template::new(DUE, DESCENDING);
pub(super) static NEWEST_ON_SQLITE: Template = Template::new(DUE_ON_SQLITE, DESCENDING);

/// Selects rows behind each of the leased rows `h`.
const BEHIND: &str = "
    -- :heads, :rows_each, :bytes, :floor
    {select_rows} WHERE d.id = ANY (ARRAY(SELECT id FROM (
        SELECT next.id, sum(size) OVER (ORDER BY next.{order}) AS total FROM handstamp.dead_letters h, LATERAL (
            SELECT id, version, coalesce(length(payload), 0) AS size FROM handstamp.dead_letters
            WHERE consumer = h.consumer AND {follows} LIMIT :rows_each) AS next
        WHERE h.id = ANY (:heads) AND {is_lowest}) AS ahead WHERE total <= :bytes))";
const BEHIND_ON_SQLITE: &str = "
    -- :heads, :rows_each, :bytes, :floor
    {select_rows} WHERE d.id IN (SELECT id FROM (
        SELECT next.id, total(length(next.payload)) OVER (ORDER BY next.{order}) AS total
        FROM handstamp.dead_letters h CROSS JOIN handstamp.dead_letters next ON next.id IN (
            SELECT id FROM handstamp.dead_letters WHERE consumer = h.consumer AND {follows} LIMIT :rows_each)
        WHERE h.id {in :heads} AND {is_lowest}) WHERE total <= :bytes)";
/// A job with a lower id may have committed since the lease of `h`, and must run before those that were submitted after it.
const IS_LOWEST: &str = "
    (h.source IS DISTINCT FROM 'apply' OR h.order_key IS NULL OR h.id = {lowest_of_key h.consumer, h.order_key, :floor})";
const FOLLOWS_KEY: &str = "(order_key, id) > (h.order_key, h.id) AND order_key <= h.order_key AND closed_at IS NULL ORDER BY order_key, id";
const FOLLOWS_VERSION: &str =
    "entity = h.entity AND version > h.version AND (reason = 'early') IS TRUE ORDER BY version";
const BY_KEY: &[Fragments] =
    &[ROW, MAY_RUN, &[("is_lowest", IS_LOWEST), ("follows", FOLLOWS_KEY), ("order", "id")]];
const BY_VERSION: &[Fragments] =
    &[ROW, MAY_RUN, &[("is_lowest", IS_LOWEST), ("follows", FOLLOWS_VERSION), ("order", "version")]];
pub(super) static NEXT_OF_KEY: Template = Template::new(BEHIND, BY_KEY);
pub(super) static NEXT_OF_KEY_ON_SQLITE: Template = Template::new(BEHIND_ON_SQLITE, BY_KEY);
pub(super) static NEXT_VERSIONS: Template = Template::new(BEHIND, BY_VERSION);
pub(super) static NEXT_VERSIONS_ON_SQLITE: Template = Template::new(BEHIND_ON_SQLITE, BY_VERSION);

#[cfg(all(feature = "postgres", feature = "sqlite"))]
#[test]
fn statements_match_their_snapshots() {
    use super::tenant_statements::{
        SCAN_TENANT_RETRIES, SCAN_TENANT_UNTRIED, TENANT_LOADS, TENANT_LOADS_ON_SQLITE, WALK, WALK_ON_SQLITE,
    };
    use crate::db::assert_snapshot;
    use crate::waiting::transitions::{LEASE, RUNNABLE_ON_SQLITE};

    let all = [
        ("SCAN_RETRIES", &SCAN_RETRIES, &SCAN_RETRIES),
        ("SCAN_UNTRIED", &SCAN_UNTRIED, &SCAN_UNTRIED),
        ("SCAN_TENANT_RETRIES", &SCAN_TENANT_RETRIES, &SCAN_TENANT_RETRIES),
        ("SCAN_TENANT_UNTRIED", &SCAN_TENANT_UNTRIED, &SCAN_TENANT_UNTRIED),
        ("TENANT_LOADS", &TENANT_LOADS, &TENANT_LOADS_ON_SQLITE),
        ("WALK", &WALK, &WALK_ON_SQLITE),
        ("NEWEST_KEY", &NEWEST_KEY, &NEWEST_KEY),
        ("FIRST_ROWS", &FIRST_ROWS, &FIRST_ROWS_ON_SQLITE),
        ("OLDEST", &OLDEST, &OLDEST_ON_SQLITE),
        ("NEWEST", &NEWEST, &NEWEST_ON_SQLITE),
        ("LEASE", &LEASE, &RUNNABLE_ON_SQLITE),
        ("NEXT_OF_KEY", &NEXT_OF_KEY, &NEXT_OF_KEY_ON_SQLITE),
        ("NEXT_VERSIONS", &NEXT_VERSIONS, &NEXT_VERSIONS_ON_SQLITE),
    ];
    assert_snapshot::<sqlx::Postgres>("dispatch.postgres.sql", &all.map(|(name, text, _)| (name, text)));
    assert_snapshot::<sqlx::Sqlite>("dispatch.sqlite.sql", &all.map(|(name, _, text)| (name, text)));
}
