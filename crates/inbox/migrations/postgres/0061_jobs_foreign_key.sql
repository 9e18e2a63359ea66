-- Drops the foreign key that migration 47 kept on a busy database. Workers lock the two tables in either order, so this waits
-- for one and never for the other. If neither order succeeds, the caller retries.
LOCK TABLE handstamp.dead_letters IN SHARE UPDATE EXCLUSIVE MODE;
LOCK TABLE handstamp.consumers IN SHARE UPDATE EXCLUSIVE MODE;
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_constraint
                   WHERE conrelid = 'handstamp.dead_letters'::regclass AND conname = 'dead_letters_consumer_fkey') THEN
        RETURN;
    END IF;
    BEGIN
        LOCK TABLE handstamp.dead_letters IN ACCESS EXCLUSIVE MODE;
        LOCK TABLE handstamp.consumers IN ACCESS EXCLUSIVE MODE NOWAIT;
    EXCEPTION WHEN lock_not_available THEN
        LOCK TABLE handstamp.consumers IN ACCESS EXCLUSIVE MODE;
        LOCK TABLE handstamp.dead_letters IN ACCESS EXCLUSIVE MODE NOWAIT;
    END;
    ALTER TABLE handstamp.dead_letters DROP CONSTRAINT dead_letters_consumer_fkey;
END $$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (61, 'jobs_foreign_key', 57);
