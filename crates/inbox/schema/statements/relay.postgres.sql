-- Generated. To update: UPDATE_EXPECT=1 cargo test --lib statements_match

-- OLDEST
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (SELECT part_shard, e.topic, CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END, e.id, coalesce(length(e.payload), 0)::int8 + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())),
    CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp.outbox e WHERE e.shard = part_shard AND e.id >= part_floor ORDER BY e.id LIMIT part_limit) AS found;

-- TOPICS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (WITH RECURSIVE topic_ring (place, origin, step) AS (
        SELECT place, place, 1 FROM (SELECT coalesce(
                (SELECT e.topic FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) > hashtextextended(start.place, 0) ORDER BY hashtextextended(e.topic, 0) LIMIT 1),
                (SELECT e.topic FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor ORDER BY hashtextextended(e.topic, 0) LIMIT 1)) AS place FROM (SELECT part_topic AS place) AS start LIMIT 1) AS first
        UNION ALL
        SELECT nullif(coalesce(
                (SELECT e.topic FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) > hashtextextended(topic_ring.place, 0) ORDER BY hashtextextended(e.topic, 0) LIMIT 1),
                (SELECT e.topic FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor ORDER BY hashtextextended(e.topic, 0) LIMIT 1)), origin), origin, step + 1 FROM topic_ring WHERE place IS NOT NULL AND true) SELECT part_shard, place, ''::bytea FROM topic_ring
    WHERE CASE WHEN place IS NULL OR place = ANY (:topics) THEN false ELSE EXISTS (
        WITH RECURSIVE walk (topic, steps) AS (SELECT topic_ring.place, 32), key_ring (place, origin, step) AS (
            SELECT place, place, 1 FROM (SELECT coalesce(
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > start.place ORDER BY 1 LIMIT 1),
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT part_key AS place) AS start LIMIT 1) AS first
            UNION ALL
            SELECT nullif(coalesce(
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > key_ring.place ORDER BY 1 LIMIT 1),
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk)) SELECT 1 FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
            SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR e.id = ANY (:suspects)) FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
            WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END = key_ring.place ORDER BY e.id + 0 LIMIT 1)) END
    LIMIT part_limit) AS found;

-- KEYS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (WITH RECURSIVE walk (topic, steps) AS (SELECT part_topic, part_limit + 32), key_ring (place, origin, step) AS (
        SELECT place, place, 1 FROM (SELECT coalesce(
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > start.place ORDER BY 1 LIMIT 1),
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT part_key AS place) AS start LIMIT 1) AS first
        UNION ALL
        SELECT nullif(coalesce(
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > key_ring.place ORDER BY 1 LIMIT 1),
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk))
    SELECT part_shard, part_topic, place FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
        SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR e.id = ANY (:suspects)) FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END = key_ring.place ORDER BY e.id + 0 LIMIT 1) LIMIT part_limit) AS found;

-- EVENTS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (SELECT part_shard, e.topic, CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END, e.id, coalesce(length(e.payload), 0)::int8 + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())),
    CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp.outbox e  WHERE length(e.topic) >= 0 AND e.shard = part_shard AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = hashtextextended(part_topic, 0) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END = part_key
    ORDER BY e.id + 0 LIMIT part_limit) AS found;

-- SINK_OLDEST
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (SELECT part_shard, e.topic, CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END, e.id, coalesce(length(e.payload), 0)::int8 + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())),
    CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp.sink_outbox e WHERE (e.destination, e.id) >= (:sink, part_floor) AND e.destination <= :sink ORDER BY e.destination, e.id LIMIT part_limit) AS found;

-- SINK_TOPICS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (WITH RECURSIVE topic_ring (place, origin, step) AS (
        SELECT place, place, 1 FROM (SELECT coalesce(
                (SELECT e.topic FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) > hashtextextended(start.place, 0) ORDER BY hashtextextended(e.topic, 0) LIMIT 1),
                (SELECT e.topic FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor ORDER BY hashtextextended(e.topic, 0) LIMIT 1)) AS place FROM (SELECT part_topic AS place) AS start LIMIT 1) AS first
        UNION ALL
        SELECT nullif(coalesce(
                (SELECT e.topic FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) > hashtextextended(topic_ring.place, 0) ORDER BY hashtextextended(e.topic, 0) LIMIT 1),
                (SELECT e.topic FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor ORDER BY hashtextextended(e.topic, 0) LIMIT 1)), origin), origin, step + 1 FROM topic_ring WHERE place IS NOT NULL AND true) SELECT part_shard, place, ''::bytea FROM topic_ring
    WHERE CASE WHEN place IS NULL OR place = ANY (:topics) THEN false ELSE EXISTS (
        WITH RECURSIVE walk (topic, steps) AS (SELECT topic_ring.place, 32), key_ring (place, origin, step) AS (
            SELECT place, place, 1 FROM (SELECT coalesce(
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > start.place ORDER BY 1 LIMIT 1),
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT part_key AS place) AS start LIMIT 1) AS first
            UNION ALL
            SELECT nullif(coalesce(
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > key_ring.place ORDER BY 1 LIMIT 1),
                    (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk)) SELECT 1 FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
            SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR e.id = ANY (:suspects)) FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
            WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END = key_ring.place ORDER BY e.id + 0 LIMIT 1)) END
    LIMIT part_limit) AS found;

-- SINK_KEYS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (WITH RECURSIVE walk (topic, steps) AS (SELECT part_topic, part_limit + 32), key_ring (place, origin, step) AS (
        SELECT place, place, 1 FROM (SELECT coalesce(
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > start.place ORDER BY 1 LIMIT 1),
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)) AS place FROM (SELECT part_key AS place) AS start LIMIT 1) AS first
        UNION ALL
        SELECT nullif(coalesce(
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END > key_ring.place ORDER BY 1 LIMIT 1),
                (SELECT CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
                    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) ORDER BY 1 LIMIT 1)), origin), origin, step + 1 FROM key_ring WHERE place IS NOT NULL AND step < (SELECT steps FROM walk))
    SELECT part_shard, part_topic, place FROM key_ring WHERE (place IS NOT NULL AND step = (SELECT steps FROM walk)) OR (
        SELECT NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR e.id = ANY (:suspects)) FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = (SELECT hashtextextended(walk.topic, 0) FROM walk) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
        WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END = key_ring.place ORDER BY e.id + 0 LIMIT 1) LIMIT part_limit) AS found;

-- SINK_EVENTS
-- :sink, :topics, :retries, :suspects, :shard, :topic, :key, :floor, :limit
SELECT found.* FROM unnest(:shard, :topic, :key, :floor, :limit)
AS part (part_shard, part_topic, part_key, part_floor, part_limit),
LATERAL (SELECT part_shard, e.topic, CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END, e.id, coalesce(length(e.payload), 0)::int8 + length(e.headers), (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())),
    CASE WHEN e.retry_at IS NOT NULL THEN coalesce(e.error, '') END FROM handstamp.sink_outbox e  WHERE length(e.topic) >= 0 AND e.destination = :sink AND e.id + 0 >= part_floor AND hashtextextended(e.topic, 0) = hashtextextended(part_topic, 0) AND CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
    WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END = part_key
    ORDER BY e.id + 0 LIMIT part_limit) AS found;
