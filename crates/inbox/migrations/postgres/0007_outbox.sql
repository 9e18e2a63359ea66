-- Events that handlers publish, until they are in Kafka. Those of one topic and message key are in one shard, in the order
-- of their ids; whoever sends them holds the row of the shard.
CREATE TABLE handstamp.outbox (
    id          int8        GENERATED ALWAYS AS IDENTITY,
    written_at  timestamptz NOT NULL DEFAULT now(),
    retry_at    timestamptz,
    shard       int2        NOT NULL,
    consumer    int2        NOT NULL REFERENCES handstamp.consumers (id),
    event_id    text        NOT NULL,
    topic       text        NOT NULL,
    message_key bytea,
    payload     bytea,
    headers     bytea       NOT NULL,
    error       text,
    PRIMARY KEY (shard, id)
);
COMMENT ON COLUMN handstamp.outbox.retry_at IS
    'When it is sent again, if its topic refused it; error is why. What follows of its topic and message key waits for it.';
COMMENT ON COLUMN handstamp.outbox.headers IS 'As in handstamp.dead_letters, without event_id.';
CREATE INDEX outbox_refused ON handstamp.outbox (shard, topic, message_key) WHERE retry_at IS NOT NULL;

CREATE TABLE handstamp.outbox_shards (shard int2 PRIMARY KEY);
INSERT INTO handstamp.outbox_shards (shard) SELECT generate_series(0, 63);

INSERT INTO handstamp.migrations (version, name) VALUES (7, 'outbox');
