-- Tells a failed job from the dead letter of a direct call.
ALTER TABLE handstamp.dead_letters ADD COLUMN was_stored boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN handstamp.dead_letters.was_stored IS 'Whether it was a job or a stored message before it was parked.';

INSERT INTO handstamp.migrations (version, name) VALUES (43, 'failed_jobs');
