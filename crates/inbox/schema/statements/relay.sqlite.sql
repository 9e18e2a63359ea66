-- Generated. To update: UPDATE_EXPECT=1 cargo test --lib statements_match

-- OLDEST
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT :shard, e.topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), e.id, coalesce(length(e.payload), 0) + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())),
CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp_outbox e WHERE true ORDER BY e.id LIMIT :limit;

-- TOPICS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
WITH RECURSIVE topic_ring (place, origin, step) AS (
    SELECT place, place, 1 FROM (SELECT coalesce(
            (SELECT e.topic FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic > start.place ORDER BY e.topic LIMIT 1),
            (SELECT e.topic FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor ORDER BY e.topic LIMIT 1)) AS place FROM (SELECT :topic AS place) AS start LIMIT 1) AS first
    UNION ALL
    SELECT nullif(coalesce(
            (SELECT e.topic FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic > topic_ring.place ORDER BY e.topic LIMIT 1),
            (SELECT e.topic FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor ORDER BY e.topic LIMIT 1)), origin), origin, step + 1 FROM topic_ring WHERE place IS NOT NULL AND true) SELECT :shard, place, x'' FROM topic_ring
WHERE CASE WHEN place IS NULL OR place IN (SELECT value FROM json_each(:topics)) THEN false ELSE EXISTS (
    WITH RECURSIVE walk (topic, steps) AS (SELECT topic_ring.place, 32), key_ring (place, origin, step) AS (
        SELECT place, place, 1 FROM (SELECT coalesce(
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > start.place ORDER BY 1 LIMIT 1),
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT :key AS place) AS start LIMIT 1) AS first
        UNION ALL
        SELECT nullif(coalesce(
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > key_ring.place ORDER BY 1 LIMIT 1),
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk)) SELECT 1 FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
        SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) OR e.id IN (SELECT value FROM json_each(:suspects))) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) = key_ring.place ORDER BY e.id + 0 LIMIT 1)) END
LIMIT :limit;

-- KEYS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
WITH RECURSIVE walk (topic, steps) AS (SELECT :topic, :limit + 32), key_ring (place, origin, step) AS (
    SELECT place, place, 1 FROM (SELECT coalesce(
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > start.place ORDER BY 1 LIMIT 1),
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT :key AS place) AS start LIMIT 1) AS first
    UNION ALL
    SELECT nullif(coalesce(
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > key_ring.place ORDER BY 1 LIMIT 1),
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk))
SELECT :shard, :topic, place FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
    SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) OR e.id IN (SELECT value FROM json_each(:suspects))) FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) = key_ring.place ORDER BY e.id + 0 LIMIT 1) LIMIT :limit;

-- EVENTS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT :shard, e.topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), e.id, coalesce(length(e.payload), 0) + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())),
CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp_outbox e INDEXED BY handstamp_outbox_keys WHERE length(e.topic) >= 0 AND true AND e.id + 0 >= :floor AND e.topic = :topic AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) = :key
ORDER BY e.id + 0 LIMIT :limit;

-- SINK_OLDEST
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT :shard, e.topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), e.id, coalesce(length(e.payload), 0) + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())),
CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp_sink_outbox e WHERE e.destination = :sink ORDER BY e.id LIMIT :limit;

-- SINK_TOPICS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
WITH RECURSIVE topic_ring (place, origin, step) AS (
    SELECT place, place, 1 FROM (SELECT coalesce(
            (SELECT e.topic FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic > start.place ORDER BY e.topic LIMIT 1),
            (SELECT e.topic FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor ORDER BY e.topic LIMIT 1)) AS place FROM (SELECT :topic AS place) AS start LIMIT 1) AS first
    UNION ALL
    SELECT nullif(coalesce(
            (SELECT e.topic FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic > topic_ring.place ORDER BY e.topic LIMIT 1),
            (SELECT e.topic FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor ORDER BY e.topic LIMIT 1)), origin), origin, step + 1 FROM topic_ring WHERE place IS NOT NULL AND true) SELECT :shard, place, x'' FROM topic_ring
WHERE CASE WHEN place IS NULL OR place IN (SELECT value FROM json_each(:topics)) THEN false ELSE EXISTS (
    WITH RECURSIVE walk (topic, steps) AS (SELECT topic_ring.place, 32), key_ring (place, origin, step) AS (
        SELECT place, place, 1 FROM (SELECT coalesce(
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > start.place ORDER BY 1 LIMIT 1),
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT :key AS place) AS start LIMIT 1) AS first
        UNION ALL
        SELECT nullif(coalesce(
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > key_ring.place ORDER BY 1 LIMIT 1),
                (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk)) SELECT 1 FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
        SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) OR e.id IN (SELECT value FROM json_each(:suspects))) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) = key_ring.place ORDER BY e.id + 0 LIMIT 1)) END
LIMIT :limit;

-- SINK_KEYS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
WITH RECURSIVE walk (topic, steps) AS (SELECT :topic, :limit + 32), key_ring (place, origin, step) AS (
    SELECT place, place, 1 FROM (SELECT coalesce(
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > start.place ORDER BY 1 LIMIT 1),
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT :key AS place) AS start LIMIT 1) AS first
    UNION ALL
    SELECT nullif(coalesce(
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) > key_ring.place ORDER BY 1 LIMIT 1),
            (SELECT coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk))
SELECT :shard, :topic, place FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
    SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())) OR e.id IN (SELECT value FROM json_each(:suspects))) FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = (SELECT walk.topic FROM walk) AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) = key_ring.place ORDER BY e.id + 0 LIMIT 1) LIMIT :limit;

-- SINK_EVENTS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT :shard, e.topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), e.id, coalesce(length(e.payload), 0) + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= unixepoch())),
CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp_sink_outbox e INDEXED BY handstamp_sink_outbox_keys WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= :floor AND e.topic = :topic AND coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)) = :key
ORDER BY e.id + 0 LIMIT :limit;
