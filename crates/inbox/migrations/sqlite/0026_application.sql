-- Consumer 0 marks the events that application code publishes. Only a new table can drop the foreign key.
CREATE TABLE handstamp_outbox_new (
    id          INTEGER PRIMARY KEY AUTOINCREMENT,
    written_at  INTEGER NOT NULL DEFAULT (unixepoch()),
    retry_at    INTEGER,
    consumer    INTEGER NOT NULL,
    event_id    TEXT    NOT NULL,
    topic       TEXT    NOT NULL,
    message_key BLOB,
    payload     BLOB,
    headers     BLOB    NOT NULL,
    error       TEXT
) STRICT;
INSERT INTO sqlite_sequence (name, seq) SELECT 'handstamp_outbox_new', seq FROM sqlite_sequence WHERE name = 'handstamp_outbox';
INSERT INTO handstamp_outbox_new SELECT * FROM handstamp_outbox;
DROP TABLE handstamp_outbox;
-- Otherwise the rename fails if one of the application's views reads the outbox.
PRAGMA legacy_alter_table = ON;
ALTER TABLE handstamp_outbox_new RENAME TO handstamp_outbox;
PRAGMA legacy_alter_table = OFF;

INSERT INTO handstamp_migrations (version, name) VALUES (26, 'application');
