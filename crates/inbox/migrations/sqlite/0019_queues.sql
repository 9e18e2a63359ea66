-- The queues that each consumer reads. Times are seconds since 2020-01-01, like those of keys.
-- Every message sent before caught_up_at is acknowledged. warnings is a JSON array of strings.
CREATE TABLE handstamp_queues (
    consumer       INTEGER NOT NULL,
    source         TEXT NOT NULL,
    added_at       INTEGER NOT NULL,
    seen_at        INTEGER NOT NULL,
    caught_up_at   INTEGER,
    window_seconds INTEGER,
    warnings       TEXT NOT NULL,
    PRIMARY KEY (consumer, source)
) STRICT, WITHOUT ROWID;

-- How often a process ended while it handled a queue's message. A running call counts until it returns.
CREATE TABLE handstamp_crashes (
    consumer  INTEGER NOT NULL,
    message   INTEGER NOT NULL,
    crashes   INTEGER NOT NULL,
    marked_at INTEGER NOT NULL,
    PRIMARY KEY (consumer, message)
) STRICT, WITHOUT ROWID;

-- The id that a queue broker gave the message.
ALTER TABLE handstamp_dead_letters ADD COLUMN message_id BLOB;

INSERT INTO handstamp_migrations (version, name) VALUES (19, 'queues');
