-- What handlers have said about messages that they applied, for whoever hands them in again; goes with the message's key.
CREATE TABLE handstamp.results (
    consumer  int2  NOT NULL REFERENCES handstamp.consumers (id),
    at        int4  NOT NULL,
    event_key bytea NOT NULL,
    result    text  NOT NULL,
    PRIMARY KEY (consumer, event_key)
);
COMMENT ON COLUMN handstamp.results.at IS 'Seconds since 2020-01-01 00:00 UTC, as in the inbox.';
COMMENT ON COLUMN handstamp.results.result IS 'JSON.';
CREATE INDEX results_at ON handstamp.results (consumer, at);

INSERT INTO handstamp.migrations (version, name) VALUES (9, 'results');
