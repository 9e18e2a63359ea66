-- Worker status for the console and `doctor`. Processing never reads these tables. Times are Unix seconds.

-- The latest report of each worker. Counts are totals since the worker started; status is a JSON object.
CREATE TABLE handstamp_heartbeats (
    consumer   INTEGER NOT NULL,
    worker     BLOB    NOT NULL,
    seen_at    INTEGER NOT NULL,
    applied    INTEGER NOT NULL,
    duplicates INTEGER NOT NULL,
    status     TEXT    NOT NULL,
    PRIMARY KEY (consumer, worker)
) STRICT;

-- Message counts in ten-second buckets.
CREATE TABLE handstamp_activity (
    consumer   INTEGER NOT NULL,
    at         INTEGER NOT NULL,
    applied    INTEGER NOT NULL,
    duplicates INTEGER NOT NULL,
    PRIMARY KEY (consumer, at)
) STRICT, WITHOUT ROWID;

INSERT INTO handstamp_migrations (version, name) VALUES (18, 'heartbeats');
