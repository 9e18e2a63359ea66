-- Tells a process that cancels a job whether later versions would wait for it.
ALTER TABLE handstamp.consumers ADD COLUMN has_sequence boolean NOT NULL DEFAULT false;

INSERT INTO handstamp.migrations (version, name) VALUES (52, 'sequenced_jobs');
