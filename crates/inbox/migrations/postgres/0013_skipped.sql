-- An operator can let a consumer go on later, and send it back: what it has never read is applied then, and nothing else.
ALTER TABLE handstamp.progress
    ADD COLUMN skipped int8multirange NOT NULL DEFAULT '{}',
    ADD COLUMN log_end int8;
COMMENT ON COLUMN handstamp.progress.skipped IS 'Offsets below passed that were never read: it began later, or was let go on later.';
COMMENT ON COLUMN handstamp.progress.log_end IS
    'Where the log was found to end below next: it has lost records, and what it has got since are others. Until a reset nothing is read.';

INSERT INTO handstamp.migrations (version, name) VALUES (13, 'skipped');
