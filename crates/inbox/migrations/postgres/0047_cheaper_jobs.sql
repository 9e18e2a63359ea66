-- Saves a foreign key check and an index entry for each job. No statement deletes a consumer or changes its id.
-- Dropping the foreign key locks both tables. This is the order of a job's insert, so that a deadlock hits a worker's
-- transaction, which is retried, rather than the application's.
LOCK TABLE handstamp.dead_letters IN ACCESS EXCLUSIVE MODE;
LOCK TABLE handstamp.consumers IN ACCESS EXCLUSIVE MODE;
ALTER TABLE handstamp.dead_letters DROP CONSTRAINT IF EXISTS dead_letters_consumer_fkey;

DROP INDEX handstamp.dead_letters_unrelayed;
CREATE INDEX dead_letters_unrelayed ON handstamp.dead_letters (id)
    WHERE relayed_at IS NULL AND closed_at IS NULL AND reason <> 'stored' AND "offset" IS NOT NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (47, 'cheaper_jobs');
