-- Generated. To update: UPDATE_EXPECT=1 cargo test --lib statements_match

-- SCAN_RETRIES
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn
    FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_due
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (:after_micros / 1000000, :after_id)
    AND d.replay_at <= unixepoch() AND d.closed_at IS NULL AND (d.attempts > 0 OR d.replays > 0)
    ORDER BY d.replay_at, d.id LIMIT :limit
    ), keys AS MATERIALIZED (
    SELECT order_key, turn, min(replay_at) AS replay_at FROM page GROUP BY order_key, turn
    )
SELECT order_key, turn, replay_at * 1000000 AS micros, 0 AS id, 0 AS total, 0 AS now_micros, NULL
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= unixepoch() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp_dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce(max(replay_at) * 1000000, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), unixepoch() * 1000000, NULL
FROM page;

-- SCAN_UNTRIED
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn
    FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_keyed
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (:after_micros / 1000000, :after_id)
    AND d.replay_at <= unixepoch() AND d.closed_at IS NULL AND d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)
    ORDER BY d.replay_at, d.id LIMIT :limit
    ), keys AS MATERIALIZED (
    SELECT order_key, turn, min(replay_at) AS replay_at FROM page GROUP BY order_key, turn
    )
SELECT order_key, turn, replay_at * 1000000 AS micros, 0 AS id, 0 AS total, 0 AS now_micros, NULL
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= unixepoch() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp_dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce(max(replay_at) * 1000000, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), unixepoch() * 1000000, NULL
FROM page;

-- SCAN_TENANT_RETRIES
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn,
    CASE WHEN d.turn < -1 THEN d.tenant END AS tenant
    FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_due
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (:after_micros / 1000000, :after_id)
    AND d.replay_at <= unixepoch() AND d.closed_at IS NULL AND (d.attempts > 0 OR d.replays > 0)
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
SELECT order_key, turn, replay_at * 1000000 AS micros, place AS id, 0 AS total, 0 AS now_micros, tenant
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= unixepoch() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp_dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce(max(replay_at) * 1000000, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), unixepoch() * 1000000, NULL
FROM page;

-- SCAN_TENANT_UNTRIED
-- :consumer, :after_micros, :after_id, :limit, :floor
WITH page AS MATERIALIZED (
    SELECT d.id, d.replay_at, d.order_key, CASE WHEN d.order_key IS NULL THEN CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END END AS turn,
    CASE WHEN d.turn < -1 THEN d.tenant END AS tenant
    FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_keyed
    WHERE d.consumer = :consumer AND (d.replay_at, d.id) > (:after_micros / 1000000, :after_id)
    AND d.replay_at <= unixepoch() AND d.closed_at IS NULL AND d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)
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
SELECT order_key, turn, replay_at * 1000000 AS micros, place AS id, 0 AS total, 0 AS now_micros, tenant
FROM keys k WHERE order_key IS NULL OR (
    SELECT d.replay_at <= unixepoch() AND d.closed_at IS NULL OR d.taken > 0 AND d.replay_at IS NOT NULL FROM handstamp_dead_letters d
    WHERE d.id = coalesce(
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)))
UNION ALL
SELECT NULL, NULL, coalesce(max(replay_at) * 1000000, 0),
(SELECT coalesce(max(id), 0) FROM page WHERE replay_at = (SELECT max(replay_at) FROM page)),
count(*), unixepoch() * 1000000, NULL
FROM page;

-- TENANT_LOADS
-- :consumer, :tenants, :turns, :limit, :no, :yes
SELECT (SELECT count(*) FROM (
        SELECT 1 FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_turns
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = :no AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = t.turn AND d.tenant = t.name AND d.closed_at IS NULL
        AND d.replay_at > unixepoch() AND d.replay_at <= unixepoch() + 40 AND d.taken + 0 > 0
        ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit) AS leased) + (SELECT count(*) FROM (
        SELECT 1 FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_turns
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = :yes AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = t.turn AND d.tenant = t.name AND d.closed_at IS NULL
        AND d.replay_at > unixepoch() AND d.replay_at <= unixepoch() + 40 AND d.taken + 0 > 0
        ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit) AS leased) FROM (SELECT unhex(value) AS name, :turns ->> key AS turn, key AS place FROM json_each(:tenants)) AS t ORDER BY place;

-- WALK
-- :consumer, :tenants, :turns, :are_retries, :after_micros, :after_ids, :limits, :floor
SELECT 1, next.* FROM (SELECT replay_at * 1000000, id, bytes FROM (SELECT d.id, d.replay_at, d.order_key, d.source, coalesce(length(d.payload), 0) AS bytes
        FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_turns
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = (:are_retries ->> 0) AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = (:turns ->> 0) AND d.tenant = unhex(:tenants ->> 0)
        AND (d.replay_at, d.id) > ((:after_micros ->> 0) / 1000000, :after_ids ->> 0) AND d.replay_at <= unixepoch() AND d.closed_at IS NULL
        ORDER BY d.replay_at ASC, d.id ASC LIMIT 256) AS w
    WHERE CASE WHEN w.order_key IS NULL OR w.id = coalesce(
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
            WHERE b.consumer = :consumer AND b.order_key <= w.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (w.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
            WHERE b.consumer = :consumer AND b.order_key <= w.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (w.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1)) THEN true END
    UNION ALL SELECT replay_at * 1000000, id, NULL FROM (SELECT d.id, d.replay_at, d.order_key, d.source, coalesce(length(d.payload), 0) AS bytes
        FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_turns
        WHERE d.consumer = :consumer AND (d.attempts > 0 OR d.replays > 0) = (:are_retries ->> 0) AND d.turn < -1 AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END = (:turns ->> 0) AND d.tenant = unhex(:tenants ->> 0)
        AND (d.replay_at, d.id) > ((:after_micros ->> 0) / 1000000, :after_ids ->> 0) AND d.replay_at <= unixepoch() AND d.closed_at IS NULL
        ORDER BY d.replay_at ASC, d.id ASC LIMIT 1 OFFSET 255) AS last LIMIT :limits ->> 0) AS next;

-- NEWEST_KEY
-- :consumer, :floor
SELECT order_key, turn, CASE WHEN turn < -1 THEN tenant END FROM (
    SELECT d.id, d.replay_at, d.order_key, d.turn, d.tenant FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_keyed
    WHERE d.consumer = :consumer AND d.replay_at <= unixepoch() AND d.closed_at IS NULL AND d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)
    ORDER BY d.replay_at DESC, d.id DESC LIMIT 1000) AS k
WHERE order_key IS NULL OR id = coalesce(
    (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
        WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
        AND b.taken > 0 AND b.source = 'apply'
        AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)), :floor, (
                        SELECT g.id FROM handstamp_dead_letters g
                        WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                        ORDER BY g.id + 0 LIMIT 1)) END))
        ORDER BY b.order_key, b.id + 0 LIMIT 1),
    (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
        WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
        AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)), :floor, (
                        SELECT g.id FROM handstamp_dead_letters g
                        WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                        ORDER BY g.id + 0 LIMIT 1)) END))
        ORDER BY b.order_key, b.id LIMIT 1)) ORDER BY replay_at DESC, id DESC LIMIT 1;

-- FIRST_ROWS
-- :consumer, :keys, :floor
SELECT d.order_key, d.id, coalesce(length(d.payload), 0), (d.attempts > 0 OR d.replays > 0), d.taken > 0 AND d.replay_at IS NOT NULL, CASE WHEN d.replay_at <= unixepoch() AND d.closed_at IS NULL THEN true END,
CASE WHEN d.turn < -1 THEN d.tenant END
FROM handstamp_dead_letters d
WHERE d.id IN (SELECT coalesce(
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND b.taken > 0 AND b.source = 'apply'
            AND (b.order_key, b.id + 0) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id + 0 LIMIT 1),
        (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
            WHERE b.consumer = :consumer AND b.order_key <= k.order_key AND b.closed_at IS NULL
            AND (b.order_key, b.id) >= (k.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)), :floor, (
                            SELECT g.id FROM handstamp_dead_letters g
                            WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                            ORDER BY g.id + 0 LIMIT 1)) END))
            ORDER BY b.order_key, b.id LIMIT 1))
    FROM (SELECT unhex(value) AS order_key FROM json_each(:keys)) AS k);

-- OLDEST
-- :consumer, :keys, :after_micros, :after_ids, :is_retry, :limit
WITH t AS MATERIALIZED (
    SELECT value AS turn, :after_micros ->> key AS micros, :after_ids ->> key AS id FROM json_each(:keys))
SELECT t.turn, next.replay_at * 1000000, next.id, coalesce(length(next.payload), 0)
FROM t CROSS JOIN handstamp_dead_letters next ON next.id IN (SELECT d.id
    FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_turns
    WHERE d.consumer = :consumer AND d.order_key IS NULL AND (d.attempts > 0 OR d.replays > 0) = :is_retry AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END = t.turn
    AND (d.replay_at, d.id) > (t.micros / 1000000, t.id) AND d.replay_at <= unixepoch() AND d.closed_at IS NULL
    ORDER BY d.replay_at ASC, d.id ASC LIMIT :limit );

-- NEWEST
-- :consumer, :keys, :after_micros, :after_ids, :is_retry, :limit
WITH t AS MATERIALIZED (
    SELECT value AS turn, :after_micros ->> key AS micros, :after_ids ->> key AS id FROM json_each(:keys))
SELECT t.turn, next.replay_at * 1000000, next.id, coalesce(length(next.payload), 0)
FROM t CROSS JOIN handstamp_dead_letters next ON next.id IN (SELECT d.id
    FROM handstamp_dead_letters d INDEXED BY handstamp_dead_letters_turns
    WHERE d.consumer = :consumer AND d.order_key IS NULL AND (d.attempts > 0 OR d.replays > 0) = :is_retry AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
    ELSE coalesce(d.turn, -1) END = t.turn
    AND (d.replay_at, d.id) > (t.micros / 1000000, t.id) AND d.replay_at <= unixepoch() AND d.closed_at IS NULL
    ORDER BY d.replay_at DESC, d.id DESC LIMIT :limit );

-- LEASE
-- :consumer, :seconds, :floor, :ids
SELECT d.payload, d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
d.parked_at AS parked_at,
d.closed_at AS closed_at, d.outcome, d.erased_at AS erased_at,
d.replay_at AS replay_at, d.replays, d.replay_error, d.relay_error,
unixepoch() - d.retrying_since AS retried_for, coalesce(d.replay_at <= unixepoch(), false) AS is_due,
coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
d.timer_name IS NOT NULL AS is_named,
CASE WHEN (d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
    AND (instr(d.headers, x'000000086576656e745f6964') > 0 OR d.erased_at IS NOT NULL)) THEN CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
WHEN d.taken > 0 AND d.replay_at > unixepoch() THEN 'running'
WHEN (d.replay_at IS NULL AND d.replay_error = 'stopped by an operator') THEN 'stopped'
WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > unixepoch() + -604800 THEN 'retrying'
WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END END AS job_state
FROM handstamp_dead_letters d JOIN handstamp_consumers c ON c.id = d.consumer WHERE d.id IN (SELECT value FROM json_each(:ids)) AND (d.replay_at <= unixepoch() AND d.closed_at IS NULL AND (d.order_key IS NULL OR d.id = coalesce(
            (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_taken
                WHERE b.consumer = :consumer AND b.order_key <= d.order_key AND b.closed_at IS NULL
                AND b.taken > 0 AND b.source = 'apply'
                AND (b.order_key, b.id + 0) >= (d.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                    SELECT g.id FROM handstamp_dead_letters g
                                    WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)), :floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)) END))
                ORDER BY b.order_key, b.id + 0 LIMIT 1),
            (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
                WHERE b.consumer = :consumer AND b.order_key <= d.order_key AND b.closed_at IS NULL
                AND (b.order_key, b.id) >= (d.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                    SELECT g.id FROM handstamp_dead_letters g
                                    WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)), :floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = :consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)) END))
                ORDER BY b.order_key, b.id LIMIT 1))) AND NOT ((d.attempts > 0 OR d.replays > 0) AND (d.order_key IS NULL OR d.source IS DISTINCT FROM 'apply') AND CASE WHEN d.attempts > 0 OR d.replays > 0 THEN coalesce(d.turn, d.partition, d.unit, -1)
        ELSE coalesce(d.turn, -1) END IN (SELECT coalesce(m.turn, m.partition, m.unit, -1) FROM handstamp_dead_letters m INDEXED BY handstamp_dead_letters_resting
            WHERE m.consumer = :consumer AND m.unit_rests_until > unixepoch() ORDER BY m.unit_rests_until))) IS TRUE ORDER BY d.id;

-- NEXT_OF_KEY
-- :heads, :rows_each, :bytes, :floor
SELECT d.payload, d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
d.parked_at AS parked_at,
d.closed_at AS closed_at, d.outcome, d.erased_at AS erased_at,
d.replay_at AS replay_at, d.replays, d.replay_error, d.relay_error,
unixepoch() - d.retrying_since AS retried_for, coalesce(d.replay_at <= unixepoch(), false) AS is_due,
coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
d.timer_name IS NOT NULL AS is_named,
CASE WHEN (d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
    AND (instr(d.headers, x'000000086576656e745f6964') > 0 OR d.erased_at IS NOT NULL)) THEN CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
WHEN d.taken > 0 AND d.replay_at > unixepoch() THEN 'running'
WHEN (d.replay_at IS NULL AND d.replay_error = 'stopped by an operator') THEN 'stopped'
WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > unixepoch() + -604800 THEN 'retrying'
WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END END AS job_state
FROM handstamp_dead_letters d JOIN handstamp_consumers c ON c.id = d.consumer WHERE d.id IN (SELECT id FROM (
        SELECT next.id, total(length(next.payload)) OVER (ORDER BY next.id) AS total
        FROM handstamp_dead_letters h CROSS JOIN handstamp_dead_letters next ON next.id IN (
            SELECT id FROM handstamp_dead_letters WHERE consumer = h.consumer AND (order_key, id) > (h.order_key, h.id) AND order_key <= h.order_key AND closed_at IS NULL ORDER BY order_key, id LIMIT :rows_each)
        WHERE h.id IN (SELECT value FROM json_each(:heads)) AND
        (h.source IS DISTINCT FROM 'apply' OR h.order_key IS NULL OR h.id = (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
                WHERE b.consumer = h.consumer AND b.order_key <= h.order_key AND b.closed_at IS NULL
                AND (b.order_key, b.id) >= (h.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                    SELECT g.id FROM handstamp_dead_letters g
                                    WHERE g.consumer = h.consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)), :floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = h.consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)) END))
                ORDER BY b.order_key, b.id LIMIT 1))) WHERE total <= :bytes);

-- NEXT_VERSIONS
-- :heads, :rows_each, :bytes, :floor
SELECT d.payload, d.id, c.name, d.reason, d.error, d.attempts, d.topic, d.topic_id, d.partition, d."offset", d.source,
d.event_key, d.order_key, d.taken, d.message_id, d.message_key, d.headers, d.timestamp_ms,
d.parked_at AS parked_at,
d.closed_at AS closed_at, d.outcome, d.erased_at AS erased_at,
d.replay_at AS replay_at, d.replays, d.replay_error, d.relay_error,
unixepoch() - d.retrying_since AS retried_for, coalesce(d.replay_at <= unixepoch(), false) AS is_due,
coalesce(d.partition, d.unit) AS unit, d.overtaken, d.turn, d.tenant, d.entity, d.version, d.failure_job, d.failed_build IS NOT NULL AS awaits_deploy,
d.timer_name IS NOT NULL AS is_named,
CASE WHEN (d.source = 'apply' AND (d.reason = 'stored' OR d.was_stored)
    AND (instr(d.headers, x'000000086576656e745f6964') > 0 OR d.erased_at IS NOT NULL)) THEN CASE WHEN d.outcome = 'dropped' THEN 'cancelled' WHEN d.closed_at IS NOT NULL THEN 'applied'
WHEN d.taken > 0 AND d.replay_at > unixepoch() THEN 'running'
WHEN (d.replay_at IS NULL AND d.replay_error = 'stopped by an operator') THEN 'stopped'
WHEN d.failed_build IS NOT NULL AND d.failure_job IS NULL AND d.parked_at > unixepoch() + -604800 THEN 'retrying'
WHEN d.replay_at IS NULL AND d.reason NOT IN ('blocked', 'early') THEN 'failed'
WHEN d.attempts + d.replays > 0 THEN 'retrying' ELSE 'waiting' END END AS job_state
FROM handstamp_dead_letters d JOIN handstamp_consumers c ON c.id = d.consumer WHERE d.id IN (SELECT id FROM (
        SELECT next.id, total(length(next.payload)) OVER (ORDER BY next.version) AS total
        FROM handstamp_dead_letters h CROSS JOIN handstamp_dead_letters next ON next.id IN (
            SELECT id FROM handstamp_dead_letters WHERE consumer = h.consumer AND entity = h.entity AND version > h.version AND (reason = 'early') IS TRUE ORDER BY version LIMIT :rows_each)
        WHERE h.id IN (SELECT value FROM json_each(:heads)) AND
        (h.source IS DISTINCT FROM 'apply' OR h.order_key IS NULL OR h.id = (SELECT b.id FROM handstamp_dead_letters b INDEXED BY handstamp_dead_letters_order
                WHERE b.consumer = h.consumer AND b.order_key <= h.order_key AND b.closed_at IS NULL
                AND (b.order_key, b.id) >= (h.order_key, (SELECT CASE WHEN :floor = 0 THEN 0 ELSE coalesce(min(:floor, (
                                    SELECT g.id FROM handstamp_dead_letters g
                                    WHERE g.consumer = h.consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                    ORDER BY g.id + 0 LIMIT 1)), :floor, (
                                SELECT g.id FROM handstamp_dead_letters g
                                WHERE g.consumer = h.consumer AND g.gained_order_key AND g.order_key IS NOT NULL AND g.closed_at IS NULL
                                ORDER BY g.id + 0 LIMIT 1)) END))
                ORDER BY b.order_key, b.id LIMIT 1))) WHERE total <= :bytes);
