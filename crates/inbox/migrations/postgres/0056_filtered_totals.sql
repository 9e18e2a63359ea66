-- Messages that `when` excluded, and tombstones that the handler skipped.
ALTER TABLE handstamp.heartbeats
    ADD COLUMN filtered int8 NOT NULL DEFAULT 0, ADD COLUMN tombstones int8 NOT NULL DEFAULT 0;

INSERT INTO handstamp.migrations (version, name) VALUES (56, 'filtered_totals');
