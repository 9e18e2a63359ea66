-- Tells a failed job from the dead letter of a direct call.
ALTER TABLE handstamp_dead_letters ADD COLUMN was_stored INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name) VALUES (43, 'failed_jobs');
