//! The statements that search for the waiting work of tenants. `schema/statements/` has them expanded.

use super::statements::{RETRIES, UNTRIED};
use crate::db::{Fragments, Template};
use crate::waiting::may_run::MAY_RUN;

/// Scans as `SCAN` does, with each key's place in its tenant as the id. A tenant gets its first 32 order keys, and a null key for the rest of its rows, so that its
/// backlog needs no lookup for each key.
const SCAN_TENANTS: &str = "
    -- :consumer, :after_micros, :after_id, :limit, :floor
    WITH page AS MATERIALIZED (
        SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN {share_key} END AS turn,
               CASE WHEN d.turn < -1 THEN d.tenant END AS tenant
        FROM handstamp.dead_letters d {indexed {index}}
        WHERE d.consumer = :consumer AND (d.replay_at, d.id) > ({from_micros :after_micros}, :after_id)
          AND {is_due} AND {is_listed}
        ORDER BY d.replay_at, d.id LIMIT :limit
    ), ranked AS (
        SELECT tenant, order_key, turn, min(replay_at) AS replay_at,
               row_number() OVER (PARTITION BY tenant ORDER BY min(replay_at), min(id)) AS place
        FROM page GROUP BY tenant, order_key, turn
    ), keys AS MATERIALIZED (
        SELECT tenant, CASE WHEN tenant IS NULL OR place <= 32 THEN order_key END AS order_key, turn, replay_at,
               CASE WHEN tenant IS NULL THEN 0 ELSE place END AS place
        FROM ranked WHERE tenant IS NULL OR place <= 33
    )
    SELECT order_key, turn, {micros replay_at} AS micros, place AS id, 0::int8 AS total, 0::int8 AS now_micros, tenant
    FROM keys k WHERE order_key IS NULL OR (
        SELECT {is_due} OR {is_taken} FROM handstamp.dead_letters d
        WHERE d.id = {first_of_key k.order_key, :floor})
    UNION ALL
    SELECT NULL, NULL, coalesce({micros max(replay_at)}, 0),
           (SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
           count(*), {micros {now}}, NULL
    FROM page";
pub(super) static SCAN_TENANT_RETRIES: Template = Template::new(SCAN_TENANTS, RETRIES);
pub(super) static SCAN_TENANT_UNTRIED: Template = Template::new(SCAN_TENANTS, UNTRIED);

pub(super) static LOCK_TENANTS: Template = Template::new(
    "-- :consumer, :tenants
     SELECT pg_try_advisory_xact_lock(hashtextextended('tenant ' || name, :consumer))
     FROM unnest(:tenants::text[]) WITH ORDINALITY AS t (name, place) ORDER BY place",
    &[],
);

/// Counts each tenant's leased rows, which are due within a lease. With a constant in place of `:no` and `:yes`, the planner would
/// rewrite the condition, and no longer match the index.
const COUNT_LEASED: &str = "
    -- :consumer, :tenants, :turns, :limit, :no, :yes
    SELECT {leased :no} + {leased :yes} FROM {tenants} ORDER BY place";
const LEASED: Fragments = &[(
    "leased class",
    "(SELECT count(*) FROM (
         SELECT 1 FROM handstamp.dead_letters d {indexed dead_letters_turns}
         WHERE d.consumer = :consumer AND {is_retry} = {class} AND {of_tenant t.name, t.turn} AND d.closed_at IS NULL
           AND d.replay_at > {now} AND d.replay_at <= {now + 40} AND d.taken + 0 > 0
         ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit) AS leased)",
)];
const TENANTS: Fragments = &[(
    "tenants",
    "(SELECT decode(name, 'hex') AS name, turn, place
      FROM unnest(:tenants::text[], :turns::int4[]) WITH ORDINALITY AS t (name, turn, place)) AS t",
)];
const TENANTS_ON_SQLITE: Fragments = &[(
    "tenants",
    "(SELECT unhex(value) AS name, :turns ->> key AS turn, key AS place FROM json_each(:tenants)) AS t",
)];
pub(super) static TENANT_LOADS: Template = Template::new(COUNT_LEASED, &[MAY_RUN, LEASED, TENANTS]);
pub(super) static TENANT_LOADS_ON_SQLITE: Template =
    Template::new(COUNT_LEASED, &[MAY_RUN, LEASED, TENANTS_ON_SQLITE]);

/// Selects the first rows that may run among each tenant's next 256 due ones. If those are too few, the last that it has read
/// follows without a size. The subqueries keep their order, and run only as far as the limit needs.
const WALK_TENANTS: &str = "
    -- :consumer, :tenants, :turns, :are_retries, :after_micros, :after_ids, :limits, :floor
    SELECT t.place, next.*
    FROM unnest(:tenants::text[], :turns::int4[], :are_retries::int8[], :after_micros::int8[], :after_ids::int8[], :limits::int8[])
             WITH ORDINALITY AS t (digits, turn, is_retry, micros, id, most, place),
         LATERAL (SELECT decode(t.digits, 'hex') AS name) AS decoded,
         LATERAL ({walk} LIMIT t.most) AS next";
const WALK_ONE_TENANT: &str = "
    -- :consumer, :tenants, :turns, :are_retries, :after_micros, :after_ids, :limits, :floor
    SELECT 1, next.* FROM ({walk} LIMIT :limits ->> 0) AS next";
const WALK_ROWS: Fragments = &[
    (
        "walk",
        "SELECT {micros replay_at}, id, bytes FROM ({due_rows} LIMIT 256) AS w
         WHERE CASE WHEN w.order_key IS NULL OR w.id = {first_of_key w.order_key, :floor} THEN {is_free} END
         UNION ALL SELECT {micros replay_at}, id, NULL FROM ({due_rows} LIMIT 1 OFFSET 255) AS last",
    ),
    (
        "due_rows",
        "SELECT d.id, d.replay_at, d.order_key, d.source, coalesce(length(d.payload), 0)::int8 AS bytes
         FROM handstamp.dead_letters d {indexed dead_letters_turns}
         WHERE d.consumer = :consumer AND {in_turn} AND {is_due}
         ORDER BY d.replay_at {direction}, d.id {direction}",
    ),
];
const WALK_ON_POSTGRES: Fragments = &[
    (
        "in_turn",
        "{is_retry} = (t.is_retry = 1) AND {of_tenant name, t.turn} AND (d.replay_at, d.id) > ({from_micros t.micros}, t.id)",
    ),
    // As in `FIRST_ROWS` and `FROM_DUE`.
    (
        "is_free",
        "CASE WHEN w.order_key IS NULL OR w.source IS DISTINCT FROM 'apply'
                   OR pg_try_advisory_xact_lock(hashtextextended(encode(w.order_key, 'hex'), :consumer))
              THEN (SELECT ({is_due}) IS TRUE FROM handstamp.dead_letters d WHERE d.id = w.id FOR UPDATE SKIP LOCKED) END",
    ),
];
const WALK_IN_SQLITE: Fragments = &[
    (
        "in_turn",
        "{is_retry} = (:are_retries ->> 0) AND {of_tenant unhex(:tenants ->> 0), (:turns ->> 0)}
         AND (d.replay_at, d.id) > ({from_micros (:after_micros ->> 0)}, :after_ids ->> 0)",
    ),
    ("is_free", "true"),
];
const FORWARDS: Fragments = &[("direction", "ASC")];
const BACKWARDS: Fragments = &[("direction", "DESC")];
pub(super) static WALK: Template =
    Template::new(WALK_TENANTS, &[MAY_RUN, WALK_ROWS, WALK_ON_POSTGRES, FORWARDS]);
pub(super) static WALK_BACK: Template =
    Template::new(WALK_TENANTS, &[MAY_RUN, WALK_ROWS, WALK_ON_POSTGRES, BACKWARDS]);
pub(super) static WALK_ON_SQLITE: Template =
    Template::new(WALK_ONE_TENANT, &[MAY_RUN, WALK_ROWS, WALK_IN_SQLITE, FORWARDS]);
pub(super) static WALK_BACK_ON_SQLITE: Template =
    Template::new(WALK_ONE_TENANT, &[MAY_RUN, WALK_ROWS, WALK_IN_SQLITE, BACKWARDS]);
