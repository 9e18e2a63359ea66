-- Messages that `when` excluded, and tombstones that the handler skipped.
ALTER TABLE handstamp_heartbeats ADD COLUMN filtered INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_heartbeats ADD COLUMN tombstones INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name) VALUES (56, 'filtered_totals');
