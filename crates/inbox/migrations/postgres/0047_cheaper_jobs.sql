-- Saves a foreign key check and an index entry for each job. No statement deletes a consumer or changes its id.
-- Dropping the foreign key locks both tables, and workers lock them in either order. Waiting for the second could deadlock
-- with a request, so a busy database keeps the foreign key, which only costs time.
LOCK TABLE handstamp.dead_letters IN ACCESS EXCLUSIVE MODE;
DO $$ BEGIN
    LOCK TABLE handstamp.consumers IN ACCESS EXCLUSIVE MODE NOWAIT;
    ALTER TABLE handstamp.dead_letters DROP CONSTRAINT IF EXISTS dead_letters_consumer_fkey;
EXCEPTION WHEN lock_not_available THEN
    RAISE NOTICE 'kept the foreign key dead_letters_consumer_fkey, because workers are running';
END $$;

DROP INDEX handstamp.dead_letters_unrelayed;
CREATE INDEX dead_letters_unrelayed ON handstamp.dead_letters (id)
    WHERE relayed_at IS NULL AND closed_at IS NULL AND reason <> 'stored' AND "offset" IS NOT NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (47, 'cheaper_jobs');
