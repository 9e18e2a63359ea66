-- How keys are forgotten: whose turn it is, how far it has come, and how far each partition has been read, which
-- bounds it. Times are seconds since 2020-01-01 00:00 UTC by the clock of the database, as in handstamp.inbox.at.
CREATE TABLE handstamp.sweeps (
    consumer         int2 PRIMARY KEY REFERENCES handstamp.consumers (id),
    window_seconds   int8,
    sweeper          text,
    held_until       int4,
    due              int4 NOT NULL DEFAULT 0,
    forgotten_before int4,
    oldest           int4,
    swept_at         int4
) WITH (fillfactor = 50);
COMMENT ON COLUMN handstamp.sweeps.window_seconds IS
    'For how long keys are remembered at the least, as the worker that started last says; null for ever.';
COMMENT ON COLUMN handstamp.sweeps.sweeper IS
    'Who is sweeping; once held_until is over, anybody may take its place.';
COMMENT ON COLUMN handstamp.sweeps.forgotten_before IS
    'Keys stamped before it have been forgotten; never lowered. Null: none has been.';
COMMENT ON COLUMN handstamp.sweeps.oldest IS
    'The oldest key that the last complete pass left, which ended at swept_at.';

-- A mark says where the log ended at a time. Once the progress has passed it, whatever was published before that
-- time is dealt with: caught_up_at.
CREATE TABLE handstamp.caught_up (
    consumer     int2 NOT NULL REFERENCES handstamp.consumers (id),
    topic        text NOT NULL,
    partition    int4 NOT NULL,
    cluster      text NOT NULL,
    topic_id     uuid NOT NULL,
    caught_up_at int4,
    mark_at      int4,
    mark_end     int8,
    PRIMARY KEY (consumer, topic, partition)
) WITH (fillfactor = 50);

INSERT INTO handstamp.migrations (version, name) VALUES (4, 'sweeps');
