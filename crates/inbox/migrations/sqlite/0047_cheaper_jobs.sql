-- Saves an index entry for each job.
DROP INDEX handstamp_dead_letters_unrelayed;
CREATE INDEX handstamp_dead_letters_unrelayed ON handstamp_dead_letters (id)
    WHERE relayed_at IS NULL AND closed_at IS NULL AND reason <> 'stored' AND "offset" IS NOT NULL;

INSERT INTO handstamp_migrations (version, name) VALUES (47, 'cheaper_jobs');
