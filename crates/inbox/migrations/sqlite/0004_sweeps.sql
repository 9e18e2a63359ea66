-- How keys are forgotten: whose turn it is, how far it has come, and how far each partition has been read, which
-- bounds it. Times are seconds since 2020-01-01 00:00 UTC, as in handstamp_inbox.at.

-- window_seconds: for how long keys are remembered at the least, as the worker that started last says; null for ever.
-- sweeper: who is sweeping; once held_until is over, anybody may take its place. forgotten_before: keys stamped
-- before it have been forgotten; never lowered. oldest: the oldest key that the last complete pass left, which ended
-- at swept_at.
CREATE TABLE handstamp_sweeps (
    consumer         INTEGER PRIMARY KEY REFERENCES handstamp_consumers (id),
    window_seconds   INTEGER,
    sweeper          TEXT,
    held_until       INTEGER,
    due              INTEGER NOT NULL DEFAULT 0,
    forgotten_before INTEGER,
    oldest           INTEGER,
    swept_at         INTEGER
) STRICT;

-- A mark says where the log ended at a time. Once the progress has passed it, whatever was published before that
-- time is dealt with: caught_up_at.
CREATE TABLE handstamp_caught_up (
    consumer     INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    topic        TEXT    NOT NULL,
    partition    INTEGER NOT NULL,
    cluster      TEXT    NOT NULL,
    topic_id     BLOB    NOT NULL,
    caught_up_at INTEGER,
    mark_at      INTEGER,
    mark_end     INTEGER,
    PRIMARY KEY (consumer, topic, partition)
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (4, 'sweeps');
