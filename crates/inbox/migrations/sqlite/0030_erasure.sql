-- The contents of closed dead letters can be erased. Nothing expires until an operator sets a period.

-- When its contents were erased. Only a closed row is erased.
ALTER TABLE handstamp_dead_letters ADD COLUMN erased_at INTEGER;
CREATE INDEX handstamp_dead_letters_unerased ON handstamp_dead_letters (consumer, closed_at)
    WHERE closed_at IS NOT NULL AND erased_at IS NULL;

-- Seconds for which a closed dead letter keeps its contents, or null for no limit.
ALTER TABLE handstamp_consumers ADD COLUMN erase_after INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (30, 'erasure');
