-- Generated. To update: UPDATE_EXPECT=1 cargo test --workspace --lib statements_match

-- ANY_FOR_KAFKA
-- :sink, :topics, :is_isolated, :retries, :floor
WITH events AS NOT MATERIALIZED (
    SELECT retry_at IS NOT NULL AND NOT (:retries AND retry_at <= unixepoch()) AS is_blocked, * FROM handstamp_outbox WHERE
    id >= :floor AND (topic IN (SELECT value FROM json_each(:topics))) = :is_isolated) SELECT id FROM events WHERE NOT is_blocked ORDER BY id LIMIT 1;

-- ANY_FOR_SINK
-- :sink, :topics, :is_isolated, :retries, :floor
WITH events AS NOT MATERIALIZED (
    SELECT retry_at IS NOT NULL AND NOT (:retries AND retry_at <= unixepoch()) AS is_blocked, *, NULL AS cluster FROM handstamp_sink_outbox WHERE destination = :sink AND
    id >= :floor AND (topic IN (SELECT value FROM json_each(:topics))) = :is_isolated) SELECT id FROM events WHERE NOT is_blocked ORDER BY id LIMIT 1;

-- READ_FOR_KAFKA
-- :sink, :topics, :is_isolated, :retries, :floor, :skips_blocked, :passed_topics, :passed_keys, :limit, :until
WITH events AS NOT MATERIALIZED (
    SELECT retry_at IS NOT NULL AND NOT (:retries AND retry_at <= unixepoch()) AS is_blocked, * FROM handstamp_outbox WHERE
    id >= :floor AND (topic IN (SELECT value FROM json_each(:topics))) = :is_isolated), blockers AS MATERIALIZED (
    SELECT topic, message_key, min(id) AS id FROM events WHERE :skips_blocked AND retry_at IS NOT NULL
    GROUP BY topic, message_key
    )
SELECT 0, e.id, e.event_id, e.topic, e.message_key, CASE WHEN NOT is_blocked THEN e.payload END AS payload, e.headers,
e.cluster, e.error, is_blocked, e.retry_at IS NOT NULL AS is_refused, e.id >= :until AND is_passed AS is_passed
FROM (SELECT *, CASE WHEN topic IN (SELECT value FROM json_each(:passed_topics)) THEN TRUE
    WHEN :passed_keys = '[]' THEN FALSE
    ELSE hex(coalesce(message_key, event_id)) || ' ' || topic IN (SELECT value FROM json_each(:passed_keys))
    END AS is_passed FROM events) e
LEFT JOIN blockers b ON b.topic = e.topic AND b.message_key = e.message_key
WHERE CASE WHEN e.is_passed THEN e.id >= :until ELSE NOT (:skips_blocked AND is_blocked) END AND coalesce(b.id >= e.id, TRUE)
ORDER BY e.id LIMIT :limit;

-- READ_FOR_SINK
-- :sink, :topics, :is_isolated, :retries, :floor, :skips_blocked, :passed_topics, :passed_keys, :limit, :until
WITH events AS NOT MATERIALIZED (
    SELECT retry_at IS NOT NULL AND NOT (:retries AND retry_at <= unixepoch()) AS is_blocked, *, NULL AS cluster FROM handstamp_sink_outbox WHERE destination = :sink AND
    id >= :floor AND (topic IN (SELECT value FROM json_each(:topics))) = :is_isolated), blockers AS MATERIALIZED (
    SELECT topic, message_key, min(id) AS id FROM events WHERE :skips_blocked AND retry_at IS NOT NULL
    GROUP BY topic, message_key
    )
SELECT 0, e.id, e.event_id, e.topic, e.message_key, CASE WHEN NOT is_blocked THEN e.payload END AS payload, e.headers,
e.cluster, e.error, is_blocked, e.retry_at IS NOT NULL AS is_refused, e.id >= :until AND is_passed AS is_passed
FROM (SELECT *, CASE WHEN topic IN (SELECT value FROM json_each(:passed_topics)) THEN TRUE
    WHEN :passed_keys = '[]' THEN FALSE
    ELSE hex(coalesce(message_key, event_id)) || ' ' || topic IN (SELECT value FROM json_each(:passed_keys))
    END AS is_passed FROM events) e
LEFT JOIN blockers b ON b.topic = e.topic AND b.message_key = e.message_key
WHERE CASE WHEN e.is_passed THEN e.id >= :until ELSE NOT (:skips_blocked AND is_blocked) END AND coalesce(b.id >= e.id, TRUE)
ORDER BY e.id LIMIT :limit;
