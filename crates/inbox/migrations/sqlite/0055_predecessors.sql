-- Records that a consumer takes over from one that ran without handstamp.
CREATE TABLE handstamp_predecessors (
    consumer    INTEGER PRIMARY KEY,
    "group"     TEXT,
    claim       TEXT,
    is_open     INTEGER NOT NULL,
    checks_gaps INTEGER NOT NULL DEFAULT 1
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (55, 'predecessors');
