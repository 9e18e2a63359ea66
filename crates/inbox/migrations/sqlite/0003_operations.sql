-- What operators do: dead letters that are to be run again, order keys that wait for one, and a record of every
-- intervention.

-- With order = key: the first 16 bytes of SHA-256 over topic, NUL and message key. Letters of one order key are
-- replayed in the order of their offsets.
ALTER TABLE handstamp_dead_letters ADD COLUMN order_key BLOB;
-- When somebody asked for a replay that is still to be done.
ALTER TABLE handstamp_dead_letters ADD COLUMN replay_at INTEGER;
-- How often a replay has failed, and why the last one did.
ALTER TABLE handstamp_dead_letters ADD COLUMN replays INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_dead_letters ADD COLUMN replay_error TEXT;
-- When it is copied to Kafka again, if that was refused, and why.
ALTER TABLE handstamp_dead_letters ADD COLUMN relay_at INTEGER;
ALTER TABLE handstamp_dead_letters ADD COLUMN relay_error TEXT;
CREATE INDEX handstamp_dead_letters_order ON handstamp_dead_letters (consumer, order_key)
    WHERE order_key IS NOT NULL AND closed_at IS NULL;
CREATE INDEX handstamp_dead_letters_replay ON handstamp_dead_letters (consumer, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL;

-- Order keys with an open dead letter: what follows is parked behind it.
CREATE TABLE handstamp_blocked (
    consumer   INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    order_key  BLOB    NOT NULL,
    blocked_at INTEGER NOT NULL DEFAULT (unixepoch()),
    PRIMARY KEY (consumer, order_key)
) STRICT;

-- operator: who ran the command, as its machine knows them: user@host. details: a JSON object.
CREATE TABLE handstamp_audit (
    id       INTEGER PRIMARY KEY AUTOINCREMENT,
    at       INTEGER NOT NULL DEFAULT (unixepoch()),
    operator TEXT    NOT NULL,
    action   TEXT    NOT NULL,
    consumer TEXT,
    details  TEXT    NOT NULL
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (3, 'operations');
