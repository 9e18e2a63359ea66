-- Lets a relay step from one topic or key to the next without reading its backlog. An event without a key gets its own.
-- The condition is always true. It keeps other statements from using these indexes, and ordering by `id + 0` selects them.
CREATE INDEX handstamp_outbox_keys ON handstamp_outbox
    (topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), (id + 0))
    WHERE length(topic) >= 0;

CREATE INDEX handstamp_sink_outbox_keys ON handstamp_sink_outbox
    (destination, topic, coalesce(message_key, CAST(printf('no key %019d', id) AS BLOB)), (id + 0))
    WHERE length(topic) >= 0;

INSERT INTO handstamp_migrations (version, name) VALUES (46, 'outbox_keys');
