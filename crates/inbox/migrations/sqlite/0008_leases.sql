-- Calls that handlers make outside the database (`effect = lease(…)`), each written before it is made and gone with the
-- transaction that applies its message. Times are milliseconds since 1970.
-- effect: SHA-256 of idempotency_key, which can be long. token: raised by whoever calls; one who held the lease before can
-- finish nothing. open_calls: those that were made and may have done their work. confirmed: somebody who knows says so.
-- dropped: an operator has dropped the dead letter of the event, and so dealt with its calls.
CREATE TABLE handstamp_leases (
    effect          BLOB    PRIMARY KEY,
    consumer        INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    token           INTEGER NOT NULL DEFAULT 0,
    open_calls      INTEGER NOT NULL DEFAULT 0,
    confirmed       INTEGER NOT NULL DEFAULT 0,
    dropped         INTEGER NOT NULL DEFAULT 0,
    called_at       INTEGER,
    locked_until    INTEGER,
    event_key       BLOB    NOT NULL,
    idempotency_key TEXT    NOT NULL
) STRICT, WITHOUT ROWID;

-- When an operator last asked for a replay: that decides about calls before, not about one that is lost since.
ALTER TABLE handstamp_dead_letters ADD COLUMN asked_at INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (8, 'leases');
