-- The contents of closed dead letters can be erased. Nothing expires until an operator sets a period.

ALTER TABLE handstamp.dead_letters ADD COLUMN erased_at timestamptz;
COMMENT ON COLUMN handstamp.dead_letters.erased_at IS 'When its contents were erased. Only a closed row is erased.';
CREATE INDEX dead_letters_unerased ON handstamp.dead_letters (consumer, closed_at)
    WHERE closed_at IS NOT NULL AND erased_at IS NULL;

ALTER TABLE handstamp.consumers ADD COLUMN erase_after int4;
COMMENT ON COLUMN handstamp.consumers.erase_after IS 'Seconds for which a closed dead letter keeps its contents, or null for no limit.';

INSERT INTO handstamp.migrations (version, name) VALUES (30, 'erasure');
