-- Both locks come first. Otherwise a writer of both tables waits during the first build, and makes the second lock time out.
-- Dropping an index needs the exclusive lock. Taking it later would deadlock with a relay that has read its events.
LOCK TABLE handstamp.outbox IN ACCESS EXCLUSIVE MODE;
LOCK TABLE handstamp.sink_outbox IN SHARE MODE;

-- Lets a relay step from one topic or key to the next without reading its backlog. An event without a key gets its own.
-- The condition is always true. It keeps other statements from using these indexes, and ordering by `id + 0` selects them.
-- Topics and long keys are hashed, because the size of an index row is limited.
CREATE INDEX outbox_keys ON handstamp.outbox (
    shard, hashtextextended(topic, 0),
    (CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
          WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END),
    (id + 0)
) WHERE length(topic) >= 0;

CREATE INDEX sink_outbox_keys ON handstamp.sink_outbox (
    destination, hashtextextended(topic, 0),
    (CASE WHEN message_key IS NULL THEN 'no key '::bytea || int8send(id)
          WHEN length(message_key) > 64 THEN sha256(message_key) ELSE message_key END),
    (id + 0)
) WHERE length(topic) >= 0;

-- A long key exceeded this index's rows. A relay of 0.1.4 compares keys with `BETWEEN`, so it could not use a hash index.
DROP INDEX handstamp.outbox_refused;
CREATE INDEX outbox_refused ON handstamp.outbox (shard, topic, id) WHERE retry_at IS NOT NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (46, 'outbox_keys');
