-- Finds a job by its id, and records the job that follows its final failure.
ALTER TABLE handstamp_dead_letters ADD COLUMN failure_job TEXT;

-- The second condition keeps other statements from using this index.
CREATE INDEX handstamp_dead_letters_job ON handstamp_dead_letters (consumer, event_key)
    WHERE source = 'apply' AND length(event_key) > 0;

CREATE TABLE handstamp_failure_handlers (
    consumer INTEGER PRIMARY KEY,
    handler  INTEGER NOT NULL
) STRICT;

CREATE TABLE handstamp_job_options (
    consumer INTEGER PRIMARY KEY,
    has_sequence INTEGER NOT NULL
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (50, 'job_ids');
