-- What handlers have said about messages that they applied, as JSON, for whoever hands them in again; goes with the message's key.
-- at: seconds since 2020-01-01 00:00 UTC, as in the inbox.
CREATE TABLE handstamp_results (
    consumer  INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    at        INTEGER NOT NULL,
    event_key BLOB    NOT NULL,
    result    TEXT    NOT NULL,
    PRIMARY KEY (consumer, event_key)
) STRICT, WITHOUT ROWID;
CREATE INDEX handstamp_results_at ON handstamp_results (consumer, at);

INSERT INTO handstamp_migrations (version, name) VALUES (9, 'results');
