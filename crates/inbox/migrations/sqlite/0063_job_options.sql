-- The options that a program needs in order to submit a consumer's jobs, or to fire its schedules.
ALTER TABLE handstamp_job_options ADD COLUMN takes_period INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_job_options ADD COLUMN on_reuse TEXT;
ALTER TABLE handstamp_job_options ADD COLUMN volatile TEXT NOT NULL DEFAULT '[]';

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (63, 'job_options', 57);
