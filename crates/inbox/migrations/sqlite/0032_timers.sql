-- Jobs and events that wait for their time. Older workers ignore this table, so they cannot send one early.
CREATE TABLE handstamp_timers (
    -- Unix milliseconds.
    due_ms      INTEGER NOT NULL,
    -- The failed attempts of a job that was postponed.
    attempts    INTEGER NOT NULL DEFAULT 0,
    -- The consumer of a job, or 0 for an event. A job's destination and topic are empty.
    consumer    INTEGER NOT NULL,
    publisher   INTEGER NOT NULL,
    id          TEXT    NOT NULL PRIMARY KEY,
    destination TEXT    NOT NULL,
    topic       TEXT    NOT NULL,
    name        TEXT,
    event_id    TEXT    NOT NULL,
    message_key BLOB,
    payload     BLOB,
    headers     BLOB    NOT NULL
) STRICT;
CREATE INDEX handstamp_timers_due ON handstamp_timers (due_ms, id);
CREATE UNIQUE INDEX handstamp_timers_name ON handstamp_timers (name, consumer, destination, topic) WHERE name IS NOT NULL;

INSERT INTO handstamp_migrations (version, name) VALUES (32, 'timers');
