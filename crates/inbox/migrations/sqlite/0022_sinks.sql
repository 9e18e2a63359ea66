-- Outbox events for destinations other than Kafka. Older relays send every row of the outbox table to Kafka.
CREATE TABLE handstamp_sink_outbox (
    id          INTEGER PRIMARY KEY AUTOINCREMENT,
    written_at  INTEGER NOT NULL DEFAULT (unixepoch()),
    retry_at    INTEGER,
    consumer    INTEGER NOT NULL,
    destination TEXT    NOT NULL,
    event_id    TEXT    NOT NULL,
    topic       TEXT    NOT NULL,
    message_key BLOB,
    payload     BLOB,
    headers     BLOB    NOT NULL,
    error       TEXT
) STRICT;
-- The ids start above those of the outbox table, so that an id identifies one event.
INSERT INTO sqlite_sequence (name, seq) VALUES ('handstamp_sink_outbox', 1000000000000000);
CREATE INDEX handstamp_sink_outbox_next ON handstamp_sink_outbox (destination, id);
CREATE INDEX handstamp_sink_outbox_refused ON handstamp_sink_outbox (destination, topic, message_key)
    WHERE retry_at IS NOT NULL;

-- The relay that is sending a batch to each destination. An operator who waits for it sets paused_until.
CREATE TABLE handstamp_relay_leases (
    destination  TEXT    PRIMARY KEY,
    holder       BLOB,
    expires_at   INTEGER NOT NULL DEFAULT 0,
    paused_until INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;

INSERT INTO handstamp_migrations (version, name) VALUES (22, 'sinks');
