-- A deploy releases the dead letters that another build could not apply.
ALTER TABLE handstamp_dead_letters ADD COLUMN failed_build INTEGER;

-- Workers report every dead letter that needs a person, whatever its reason.
CREATE INDEX handstamp_dead_letters_unretried ON handstamp_dead_letters (consumer, parked_at)
    WHERE replay_at IS NULL AND closed_at IS NULL AND (reason = 'failed' OR failed_build IS NOT NULL
        OR order_key IS NOT NULL AND (reason <> 'blocked' OR replay_error = 'stopped by an operator'));

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (83, 'builds', 74);
