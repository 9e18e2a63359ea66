-- Generated. To update: UPDATE_EXPECT=1 cargo test --workspace --lib statements_match

-- ANY_FOR_KAFKA
-- :topics, :is_isolated, :retries, :floors
SELECT EXISTS (SELECT s.shard FROM handstamp.outbox_shards s
    WHERE (SELECT id FROM handstamp.outbox e
        WHERE e.shard = s.shard AND e.id >= coalesce(:floors[s.shard + 1], 0) AND CASE WHEN (e.topic IN (SELECT unnest(:topics::text[]))) <> :is_isolated THEN false WHEN e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now()) THEN false ELSE true END
        ORDER BY id LIMIT 1) IS NOT NULL);

-- ANY_FOR_SINK
-- :topics, :is_isolated, :retries, :floors, :sink
SELECT (SELECT id FROM handstamp.sink_outbox e
    WHERE (e.destination, e.id) >= (:sink, coalesce(:floors[1], 0)) AND e.destination <= :sink AND CASE WHEN (e.topic IN (SELECT unnest(:topics::text[]))) <> :is_isolated THEN false WHEN e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now()) THEN false ELSE true END
    ORDER BY e.destination, e.id LIMIT 1) IS NOT NULL;

-- LOCK_FREE_SHARDS
-- :topics, :is_isolated, :retries, :floors, :size, :first
SELECT s.shard FROM handstamp.outbox_shards s
WHERE (SELECT id FROM handstamp.outbox e
    WHERE e.shard = s.shard AND e.id >= coalesce(:floors[s.shard + 1], 0) AND CASE WHEN (e.topic IN (SELECT unnest(:topics::text[]))) <> :is_isolated THEN false WHEN e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now()) THEN false ELSE true END
    ORDER BY id LIMIT 1) IS NOT NULL
ORDER BY s.shard < :first, s.shard LIMIT least(:size, 16) FOR UPDATE OF s SKIP LOCKED;

-- READ_FOR_KAFKA
-- :topics, :is_isolated, :retries, :floors, :shards, :limits, :skipping_blocked,
-- :topic_shards, :passed_topics, :key_shards, :key_topics, :passed_keys, :bytes, :untils, :sink
SELECT part.shard, id, event_id, topic, message_key,
CASE WHEN NOT (is_blocked OR is_passed) THEN payload END AS payload, headers, cluster, error, is_blocked, is_passed
FROM unnest(:floors::int8[], :shards::int2[], :limits::int8[], :untils::int8[]) AS part (lowest, shard, size, until),
LATERAL (
    SELECT e.*, row_number() OVER batch AS place, count(*) FILTER (WHERE is_passed) OVER batch AS passed,
    sum(octet_length(payload)) FILTER (WHERE NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now()))) OVER batch AS bytes,
    count(retry_at) OVER batch > 0 AND ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR (SELECT true FROM handstamp.outbox refused
            WHERE refused.retry_at IS NOT NULL AND refused.shard = part.shard AND refused.topic = e.topic
            AND refused.message_key BETWEEN e.message_key AND e.message_key AND refused.id < e.id
            ORDER BY refused.message_key LIMIT 1) IS NOT NULL) AS is_blocked
    FROM (SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers, e.error, e.retry_at,
        e.cluster AS cluster, e.id >= part.until AND ((part.shard, e.topic) IN (SELECT * FROM unnest(:topic_shards::int2[], :passed_topics::text[]))
            OR (part.shard, e.topic, coalesce(e.message_key, convert_to(e.event_id, 'UTF8')))
            IN (SELECT * FROM unnest(:key_shards::int2[], :key_topics::text[], :passed_keys::bytea[]))) AS is_passed
        FROM handstamp.outbox e WHERE e.shard = part.shard AND e.id >= part.lowest
        AND CASE WHEN (e.topic IN (SELECT unnest(:topics::text[]))) <> :is_isolated THEN false
        WHEN ((part.shard, e.topic) IN (SELECT * FROM unnest(:topic_shards::int2[], :passed_topics::text[]))
            OR (part.shard, e.topic, coalesce(e.message_key, convert_to(e.event_id, 'UTF8')))
            IN (SELECT * FROM unnest(:key_shards::int2[], :key_topics::text[], :passed_keys::bytea[]))) THEN e.id >= part.until
        WHEN part.shard = ANY (:skipping_blocked::int2[]) THEN NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR (SELECT true FROM handstamp.outbox refused
                WHERE refused.retry_at IS NOT NULL AND refused.shard = part.shard AND refused.topic = e.topic
                AND refused.message_key BETWEEN e.message_key AND e.message_key AND refused.id < e.id
                ORDER BY refused.message_key LIMIT 1) IS NOT NULL)
        ELSE true END
        ORDER BY e.id LIMIT part.size) AS e
    WINDOW batch AS (ORDER BY e.id)) AS o
WHERE place = 1 OR (passed = 0 AND coalesce(bytes, 0) <= :bytes)
ORDER BY id;

-- READ_FOR_SINK
-- :topics, :is_isolated, :retries, :floors, :shards, :limits, :skipping_blocked,
-- :topic_shards, :passed_topics, :key_shards, :key_topics, :passed_keys, :bytes, :untils, :sink
SELECT part.shard, id, event_id, topic, message_key,
CASE WHEN NOT (is_blocked OR is_passed) THEN payload END AS payload, headers, cluster, error, is_blocked, is_passed
FROM unnest(:floors::int8[], :shards::int2[], :limits::int8[], :untils::int8[]) AS part (lowest, shard, size, until),
LATERAL (
    SELECT e.*, row_number() OVER batch AS place, count(*) FILTER (WHERE is_passed) OVER batch AS passed,
    sum(octet_length(payload)) FILTER (WHERE NOT (e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now()))) OVER batch AS bytes,
    count(retry_at) OVER batch > 0 AND ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR EXISTS (SELECT FROM handstamp.sink_outbox refused
            WHERE refused.retry_at IS NOT NULL AND refused.message_key = e.message_key
            AND (refused.destination = :sink AND refused.topic = e.topic AND refused.id < e.id)::int4 = 1)) AS is_blocked
    FROM (SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers, e.error, e.retry_at,
        NULL::text AS cluster, e.id >= part.until AND ((part.shard, e.topic) IN (SELECT * FROM unnest(:topic_shards::int2[], :passed_topics::text[]))
            OR (part.shard, e.topic, coalesce(e.message_key, convert_to(e.event_id, 'UTF8')))
            IN (SELECT * FROM unnest(:key_shards::int2[], :key_topics::text[], :passed_keys::bytea[]))) AS is_passed
        FROM handstamp.sink_outbox e WHERE (e.destination, e.id) >= (:sink, part.lowest) AND e.destination <= :sink
        AND CASE WHEN (e.topic IN (SELECT unnest(:topics::text[]))) <> :is_isolated THEN false
        WHEN ((part.shard, e.topic) IN (SELECT * FROM unnest(:topic_shards::int2[], :passed_topics::text[]))
            OR (part.shard, e.topic, coalesce(e.message_key, convert_to(e.event_id, 'UTF8')))
            IN (SELECT * FROM unnest(:key_shards::int2[], :key_topics::text[], :passed_keys::bytea[]))) THEN e.id >= part.until
        WHEN part.shard = ANY (:skipping_blocked::int2[]) THEN NOT ((e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())) OR EXISTS (SELECT FROM handstamp.sink_outbox refused
                WHERE refused.retry_at IS NOT NULL AND refused.message_key = e.message_key
                AND (refused.destination = :sink AND refused.topic = e.topic AND refused.id < e.id)::int4 = 1))
        ELSE true END
        ORDER BY e.destination, e.id LIMIT part.size) AS e
    WINDOW batch AS (ORDER BY e.id)) AS o
WHERE place = 1 OR (passed = 0 AND coalesce(bytes, 0) <= :bytes)
ORDER BY id;
