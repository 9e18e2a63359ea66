-- How far each entity has got whose events are applied by version (`newer`, `sequence`). Numbers and times are apart: the
-- first byte of entity says which it is, 0 or 1. A time is in nanoseconds since 1970.
CREATE TABLE handstamp_versions (
    consumer INTEGER NOT NULL REFERENCES handstamp_consumers (id),
    entity   BLOB    NOT NULL,
    version  INTEGER,
    PRIMARY KEY (consumer, entity)
) STRICT, WITHOUT ROWID;

-- Where the message of a letter stands in the sequence of its entity.
ALTER TABLE handstamp_dead_letters ADD COLUMN entity BLOB;
ALTER TABLE handstamp_dead_letters ADD COLUMN version INTEGER;
CREATE INDEX handstamp_dead_letters_sequence ON handstamp_dead_letters (consumer, entity, version)
    WHERE entity IS NOT NULL;

INSERT INTO handstamp_migrations (version, name) VALUES (6, 'versions');
