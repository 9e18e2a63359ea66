-- Tells a process that cancels a job whether later versions would wait for it.
ALTER TABLE handstamp_consumers ADD COLUMN has_sequence INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name) VALUES (52, 'sequenced_jobs');
