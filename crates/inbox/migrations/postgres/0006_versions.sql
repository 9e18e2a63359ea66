-- How far each entity has got whose events are applied by version (`newer`, `sequence`). Numbers and times are apart: the
-- first byte of entity says which it is, 0 or 1. A time is in nanoseconds since 1970.
CREATE TABLE handstamp.versions (
    version  int8,
    consumer int2  NOT NULL REFERENCES handstamp.consumers (id),
    entity   bytea NOT NULL,
    PRIMARY KEY (consumer, entity)
) WITH (fillfactor = 70);

-- Where the message of a letter stands in the sequence of its entity.
ALTER TABLE handstamp.dead_letters
    ADD COLUMN entity  bytea,
    ADD COLUMN version int8;
CREATE INDEX dead_letters_sequence ON handstamp.dead_letters (consumer, entity, version) WHERE entity IS NOT NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (6, 'versions');
