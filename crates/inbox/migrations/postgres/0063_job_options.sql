-- The options that a program needs in order to submit a consumer's jobs, or to fire its schedules.
ALTER TABLE handstamp.job_options
    ADD COLUMN takes_period boolean NOT NULL DEFAULT false,
    ADD COLUMN on_reuse text,
    ADD COLUMN volatile text NOT NULL DEFAULT '[]';

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (63, 'job_options', 57);
