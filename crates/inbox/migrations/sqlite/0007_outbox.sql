-- Events that handlers publish, until they are in Kafka, in the order of their ids.
-- retry_at: when it is sent again, if its topic refused it; error is why. What follows of its topic and message key waits for it.
CREATE TABLE handstamp_outbox (
    id          INTEGER PRIMARY KEY AUTOINCREMENT,
    written_at  INTEGER NOT NULL DEFAULT (unixepoch()),
    retry_at    INTEGER,
    consumer    INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    event_id    TEXT    NOT NULL,
    topic       TEXT    NOT NULL,
    message_key BLOB,
    payload     BLOB,
    headers     BLOB    NOT NULL,
    error       TEXT
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (7, 'outbox');
