-- Dead letters that are run again, and stored messages, are counted when a worker takes them.
ALTER TABLE handstamp.dead_letters ADD COLUMN taken int4 NOT NULL DEFAULT 0;
COMMENT ON COLUMN handstamp.dead_letters.taken IS 'How many workers have taken it in a row and not said how it ended.';

INSERT INTO handstamp.migrations (version, name) VALUES (12, 'taken');
