-- Records that a consumer takes over from one that ran without handstamp.
CREATE TABLE handstamp_predecessors (
    consumer INTEGER PRIMARY KEY,
    "group"  TEXT,
    claim    TEXT,
    is_open  INTEGER NOT NULL
) STRICT;

CREATE TABLE handstamp_predecessor_gaps (
    consumer    INTEGER NOT NULL,
    topic       TEXT NOT NULL,
    partition   INTEGER NOT NULL,
    accepted_to INTEGER NOT NULL,
    PRIMARY KEY (consumer, topic, partition)
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (55, 'predecessors');
