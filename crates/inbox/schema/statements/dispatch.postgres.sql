-- Generated. To update: UPDATE_EXPECT=1 cargo test --lib statements_match

-- SCAN_RETRIES
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn
    FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (timestamptz 'epoch' + :after_micros::int8 * interval '1 microsecond', :after_id)
    AND d.replay_at <= now() AND d.closed_at IS NULL AND (d.attempts > 0 OR d.replays > 0)
    ORDER BY d.replay_at, d.id LIMIT :limit
    ), keys AS MATERIALIZED (
    SELECT order_key, turn, min(replay_at) AS replay_at FROM page GROUP BY order_key, turn
    )
SELECT order_key, turn, (extract(epoch FROM replay_at) * 1000000)::int8 AS micros, 0::int8 AS id, 0::int8 AS total, 0::int8 AS now_micros, NULL::bytea
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= now() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp.dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce((extract(epoch FROM max(replay_at)) * 1000000)::int8, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), (extract(epoch FROM now()) * 1000000)::int8, NULL
FROM page;

-- SCAN_UNTRIED
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn
    FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (timestamptz 'epoch' + :after_micros::int8 * interval '1 microsecond', :after_id)
    AND d.replay_at <= now() AND d.closed_at IS NULL AND d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)
    ORDER BY d.replay_at, d.id LIMIT :limit
    ), keys AS MATERIALIZED (
    SELECT order_key, turn, min(replay_at) AS replay_at FROM page GROUP BY order_key, turn
    )
SELECT order_key, turn, (extract(epoch FROM replay_at) * 1000000)::int8 AS micros, 0::int8 AS id, 0::int8 AS total, 0::int8 AS now_micros, NULL::bytea
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= now() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp.dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce((extract(epoch FROM max(replay_at)) * 1000000)::int8, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), (extract(epoch FROM now()) * 1000000)::int8, NULL
FROM page;

-- SCAN_TENANT_RETRIES
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn,
    CASE WHEN d.turn < -1 THEN d.tenant END AS tenant
    FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (timestamptz 'epoch' + :after_micros::int8 * interval '1 microsecond', :after_id)
    AND d.replay_at <= now() AND d.closed_at IS NULL AND (d.attempts > 0 OR d.replays > 0)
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
SELECT order_key, turn, (extract(epoch FROM replay_at) * 1000000)::int8 AS micros, place AS id, 0::int8 AS total, 0::int8 AS now_micros, tenant
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= now() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp.dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce((extract(epoch FROM max(replay_at)) * 1000000)::int8, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), (extract(epoch FROM now()) * 1000000)::int8, NULL
FROM page;

-- SCAN_TENANT_UNTRIED
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn,
    CASE WHEN d.turn < -1 THEN d.tenant END AS tenant
    FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (timestamptz 'epoch' + :after_micros::int8 * interval '1 microsecond', :after_id)
    AND d.replay_at <= now() AND d.closed_at IS NULL AND d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)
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
SELECT order_key, turn, (extract(epoch FROM replay_at) * 1000000)::int8 AS micros, place AS id, 0::int8 AS total, 0::int8 AS now_micros, tenant
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= now() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp.dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce((extract(epoch FROM max(replay_at)) * 1000000)::int8, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), (extract(epoch FROM now()) * 1000000)::int8, NULL
FROM page;

-- TENANT_LOADS
-- :consumer, :tenants, :turns, :limit, :no, :yes
SELECT (SELECT count(*) FROM (
        SELECT 1 FROM handstamp.dead_letters d
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = :no AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = t.turn AND d.tenant = t.name AND d.closed_at IS NULL
        AND d.replay_at > now() AND d.replay_at <= now() + make_interval(secs => 40) AND d.taken + 0 > 0
        ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit) AS leased) + (SELECT count(*) FROM (
        SELECT 1 FROM handstamp.dead_letters d
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = :yes AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = t.turn AND d.tenant = t.name AND d.closed_at IS NULL
        AND d.replay_at > now() AND d.replay_at <= now() + make_interval(secs => 40) AND d.taken + 0 > 0
        ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit) AS leased) FROM (SELECT decode(name, 'hex') AS name, turn, place
    FROM unnest(:tenants::text[], :turns::int4[]) WITH ORDINALITY AS t (name, turn, place)) AS t ORDER BY place;

-- WALK
-- :consumer, :tenants, :turns, :are_retries, :after_micros, :after_ids, :limits, :floor
SELECT t.place, next.*
FROM unnest(:tenants::text[], :turns::int4[], :are_retries::int8[], :after_micros::int8[], :after_ids::int8[], :limits::int8[])
WITH ORDINALITY AS t (digits, turn, is_retry, micros, id, most, place),
LATERAL (SELECT decode(t.digits, 'hex') AS name) AS decoded,
LATERAL (SELECT (extract(epoch FROM replay_at) * 1000000)::int8, id, bytes FROM (SELECT d.id, d.replay_at, d.order_key, d.source, coalesce(length(d.payload), 0)::int8 AS bytes
        FROM handstamp.dead_letters d
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = (t.is_retry = 1) AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = t.turn AND d.tenant = name AND (d.replay_at, d.id) > (timestamptz 'epoch' + t.micros::int8 * interval '1 microsecond', t.id) AND d.replay_at <= now() AND d.closed_at IS NULL
        ORDER BY d.replay_at ASC, d.id ASC LIMIT 256) AS w
    WHERE CASE WHEN w.order_key IS NULL OR w.id = coalesce(
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= w.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (w.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp.dead_letters b
            WHERE b.consumer = :consumer AND b.order_key <= w.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (w.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                            SELECT g.id FROM handstamp.dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)) THEN CASE WHEN w.order_key IS NULL OR w.source IS DISTINCT FROM 'apply'
    OR pg_try_advisory_xact_lock(hashtextextended(encode(w.order_key, 'hex'), :consumer))
    THEN (SELECT (d.replay_at <= now() AND d.closed_at IS NULL) IS TRUE FROM handstamp.dead_letters d WHERE d.id = w.id FOR UPDATE SKIP LOCKED) END END
    UNION ALL SELECT (extract(epoch FROM replay_at) * 1000000)::int8, id, NULL FROM (SELECT d.id, d.replay_at, d.order_key, d.source, coalesce(length(d.payload), 0)::int8 AS bytes
        FROM handstamp.dead_letters d
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = (t.is_retry = 1) AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = t.turn AND d.tenant = name AND (d.replay_at, d.id) > (timestamptz 'epoch' + t.micros::int8 * interval '1 microsecond', t.id) AND d.replay_at <= now() AND d.closed_at IS NULL
        ORDER BY d.replay_at ASC, d.id ASC LIMIT 1 OFFSET 255) AS last LIMIT t.most) AS next;

-- NEWEST_KEY
-- :consumer, :floor
SELECT order_key, turn, CASE WHEN turn < -1 THEN tenant END FROM (
    SELECT d.id, d.replay_at, d.order_key, d.turn, d.tenant FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND d.replay_at <= now() AND d.closed_at IS NULL AND d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)
    ORDER BY d.replay_at DESC, d.id DESC LIMIT 1000) AS k
WHERE order_key IS NULL OR id = coalesce(
    (SELECT b.id FROM handstamp.dead_letters b
        WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
        AND b.taken > 0 AND b.source = 'apply'
        AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                        SELECT g.id FROM handstamp.dead_letters g
                        WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                        ORDER BY g.id + 0 LIMIT 1)) END))
        ORDER BY b.order_key, b.id + 0 LIMIT 1),
    (SELECT b.id FROM handstamp.dead_letters b
        WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
        AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                        SELECT g.id FROM handstamp.dead_letters g
                        WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                        ORDER BY g.id + 0 LIMIT 1)) END))
        ORDER BY b.order_key, b.id LIMIT 1)) ORDER BY replay_at DESC, id DESC LIMIT 1;

-- FIRST_ROWS
-- :consumer, :keys, :floor
SELECT d.order_key, d.id, coalesce(length(d.payload), 0)::int8, (d.attempts > 0 OR d.replays > 0), d.taken > 0 AND d.replay_at IS NOT NULL,
CASE WHEN d.replay_at <= now() AND d.closed_at IS NULL THEN CASE WHEN d.source = 'apply'
THEN pg_try_advisory_xact_lock(hashtextextended(encode(d.order_key, 'hex'), d.consumer)) ELSE true END END,
CASE WHEN d.turn < -1 THEN d.tenant END
FROM handstamp.dead_letters d
WHERE d.id = ANY (ARRAY(SELECT coalesce(
            (SELECT b.id FROM handstamp.dead_letters b
                WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
                AND b.taken > 0 AND b.source = 'apply'
                AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                                SELECT g.id FROM handstamp.dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)) END))
                ORDER BY b.order_key, b.id + 0 LIMIT 1),
            (SELECT b.id FROM handstamp.dead_letters b
                WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
                AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                                SELECT g.id FROM handstamp.dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)) END))
                ORDER BY b.order_key, b.id LIMIT 1))
        FROM (SELECT decode(unnest(:keys::text[]), 'hex') AS order_key) AS k));

-- OLDEST
-- :consumer, :keys, :after_micros, :after_ids, :is_retry, :limit
SELECT t.turn, (extract(epoch FROM next.replay_at) * 1000000)::int8, next.id, next.bytes
FROM unnest(:keys::int4[], :after_micros::int8[], :after_ids::int8[]) AS t (turn, micros, id),
LATERAL (SELECT d.id, d.replay_at, coalesce(length(d.payload), 0)::int8 AS bytes
    FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND d.order_key IS NULL AND (d.attempts > 0 OR d.replays > 0) = :is_retry AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END = t.turn
    AND (d.replay_at, d.id) > (timestamptz 'epoch' + t.micros::int8 * interval '1 microsecond', t.id) AND d.replay_at <= now() AND d.closed_at IS NULL
    ORDER BY d.replay_at ASC, d.id ASC LIMIT :limit FOR UPDATE SKIP LOCKED) AS next;

-- NEWEST
-- :consumer, :keys, :after_micros, :after_ids, :is_retry, :limit
SELECT t.turn, (extract(epoch FROM next.replay_at) * 1000000)::int8, next.id, next.bytes
FROM unnest(:keys::int4[], :after_micros::int8[], :after_ids::int8[]) AS t (turn, micros, id),
LATERAL (SELECT d.id, d.replay_at, coalesce(length(d.payload), 0)::int8 AS bytes
    FROM handstamp.dead_letters d
    WHERE d.consumer = :consumer AND d.order_key IS NULL AND (d.attempts > 0 OR d.replays > 0) = :is_retry AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END = t.turn
    AND (d.replay_at, d.id) > (timestamptz 'epoch' + t.micros::int8 * interval '1 microsecond', t.id) AND d.replay_at <= now() AND d.closed_at IS NULL
    ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit FOR UPDATE SKIP LOCKED) AS next;

-- LEASE
-- :consumer, :seconds, :floor, :ids
WITH due AS (
    SELECT d.payload, d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
    d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
    extract(epoch FROM d.parked_at)::int8 AS parked_at,
    extract(epoch FROM d.closed_at)::int8 AS closed_at, d.outcome, extract(epoch FROM d.erased_at)::int8 AS erased_at,
    extract(epoch FROM d.replay_at)::int8 AS replay_at, d.replays, d.replay_error, d.relay_error,
    extract(epoch FROM now() - d.retrying_since)::int8 AS retried_for, coalesce(d.replay_at <= now(), false) AS is_due,
    coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
    d.timer_name IS NOT NULL AS is_named,
    CASE WHEN (d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
        AND (pg_catalog.position(d.headers, decode('000000086576656e745f6964', 'hex')) > 0 OR d.erased_at IS NOT NULL)) THEN CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
    WHEN d.taken > 0 AND d.replay_at > statement_timestamp() THEN 'running'
    WHEN (d.replay_at IS NULL AND d.replay_error = 'stopped by an operator') THEN 'stopped'
    WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > now() + make_interval(secs => -604800) THEN 'retrying'
    WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
    WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END END AS job_state
    FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer WHERE d.id = ANY (:ids) AND (d.replay_at <= now() AND d.closed_at IS NULL AND (d.order_key IS NULL OR d.id = coalesce(
                (SELECT b.id FROM handstamp.dead_letters b
                    WHERE b.consumer = :consumer AND b.order_key <= d.order_key AND b.closed_at IS NULL
                    AND b.taken > 0 AND b.source = 'apply'
                    AND (b.order_key, b.id + 0) >= (d.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                                    SELECT g.id FROM handstamp.dead_letters g
                                    WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)) END))
                    ORDER BY b.order_key, b.id + 0 LIMIT 1),
                (SELECT b.id FROM handstamp.dead_letters b
                    WHERE b.consumer = :consumer AND b.order_key <= d.order_key AND b.closed_at IS NULL
                    AND (b.order_key, b.id) >= (d.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                                    SELECT g.id FROM handstamp.dead_letters g
                                    WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)) END))
                    ORDER BY b.order_key, b.id LIMIT 1))) AND NOT ((d.attempts > 0 OR d.replays > 0) AND (d.order_key IS NULL OR d.source IS DISTINCT FROM 'apply') AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
            ELSE coalesce(d.turn, -1) END IN (SELECT coalesce(m.turn, m.partition, m.unit, -1) FROM handstamp.dead_letters m
                WHERE m.consumer = :consumer AND m.unit_rests_until > now() ORDER BY m.unit_rests_until))) IS TRUE FOR UPDATE OF d SKIP LOCKED
    ), leased AS (
    UPDATE handstamp.dead_letters SET replay_at = now() + make_interval(secs => :seconds), taken = greatest(taken, 1)
    WHERE id = ANY (ARRAY(SELECT id FROM due))
    )
SELECT *, set_config('synchronous_commit', 'off', true) FROM due ORDER BY id;

-- NEXT_OF_KEY
-- :heads, :rows_each, :bytes, :floor
SELECT d.payload, d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
extract(epoch FROM d.parked_at)::int8 AS parked_at,
extract(epoch FROM d.closed_at)::int8 AS closed_at, d.outcome, extract(epoch FROM d.erased_at)::int8 AS erased_at,
extract(epoch FROM d.replay_at)::int8 AS replay_at, d.replays, d.replay_error, d.relay_error,
extract(epoch FROM now() - d.retrying_since)::int8 AS retried_for, coalesce(d.replay_at <= now(), false) AS is_due,
coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
d.timer_name IS NOT NULL AS is_named,
CASE WHEN (d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
    AND (pg_catalog.position(d.headers, decode('000000086576656e745f6964', 'hex')) > 0 OR d.erased_at IS NOT NULL)) THEN CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
WHEN d.taken > 0 AND d.replay_at > statement_timestamp() THEN 'running'
WHEN (d.replay_at IS NULL AND d.replay_error = 'stopped by an operator') THEN 'stopped'
WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > now() + make_interval(secs => -604800) THEN 'retrying'
WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END END AS job_state
FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer WHERE d.id = ANY (ARRAY(SELECT id FROM (
            SELECT next.id, sum(size) OVER (ORDER BY next.id) AS total FROM handstamp.dead_letters h, LATERAL (
                SELECT id, version, coalesce(length(payload), 0) AS size FROM handstamp.dead_letters
                WHERE consumer = h.consumer AND (order_key, id) > (h.order_key, h.id) AND order_key <= h.order_key AND closed_at IS NULL ORDER BY order_key, id LIMIT :rows_each) AS next
            WHERE h.id = ANY (:heads) AND
            (h.source IS DISTINCT FROM 'apply' OR h.order_key IS NULL OR h.id = (SELECT b.id FROM handstamp.dead_letters b
                    WHERE b.consumer = h.consumer AND b.order_key <= h.order_key AND b.closed_at IS NULL
                    AND (b.order_key, b.id) >= (h.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                                    SELECT g.id FROM handstamp.dead_letters g
                                    WHERE g.consumer = h.consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)) END))
                    ORDER BY b.order_key, b.id LIMIT 1))) AS ahead WHERE total <= :bytes));

-- NEXT_VERSIONS
-- :heads, :rows_each, :bytes, :floor
SELECT d.payload, d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
extract(epoch FROM d.parked_at)::int8 AS parked_at,
extract(epoch FROM d.closed_at)::int8 AS closed_at, d.outcome, extract(epoch FROM d.erased_at)::int8 AS erased_at,
extract(epoch FROM d.replay_at)::int8 AS replay_at, d.replays, d.replay_error, d.relay_error,
extract(epoch FROM now() - d.retrying_since)::int8 AS retried_for, coalesce(d.replay_at <= now(), false) AS is_due,
coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
d.timer_name IS NOT NULL AS is_named,
CASE WHEN (d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
    AND (pg_catalog.position(d.headers, decode('000000086576656e745f6964', 'hex')) > 0 OR d.erased_at IS NOT NULL)) THEN CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
WHEN d.taken > 0 AND d.replay_at > statement_timestamp() THEN 'running'
WHEN (d.replay_at IS NULL AND d.replay_error = 'stopped by an operator') THEN 'stopped'
WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > now() + make_interval(secs => -604800) THEN 'retrying'
WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END END AS job_state
FROM handstamp.dead_letters d JOIN handstamp.consumers c ON c.id = d.consumer WHERE d.id = ANY (ARRAY(SELECT id FROM (
            SELECT next.id, sum(size) OVER (ORDER BY next.version) AS total FROM handstamp.dead_letters h, LATERAL (
                SELECT id, version, coalesce(length(payload), 0) AS size FROM handstamp.dead_letters
                WHERE consumer = h.consumer AND entity = h.entity AND version > h.version AND (reason = 'early') IS TRUE ORDER BY version LIMIT :rows_each) AS next
            WHERE h.id = ANY (:heads) AND
            (h.source IS DISTINCT FROM 'apply' OR h.order_key IS NULL OR h.id = (SELECT b.id FROM handstamp.dead_letters b
                    WHERE b.consumer = h.consumer AND b.order_key <= h.order_key AND b.closed_at IS NULL
                    AND (b.order_key, b.id) >= (h.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE LEAST(:floor, (
                                    SELECT g.id FROM handstamp.dead_letters g
                                    WHERE g.consumer = h.consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)) END))
                    ORDER BY b.order_key, b.id LIMIT 1))) AS ahead WHERE total <= :bytes));
