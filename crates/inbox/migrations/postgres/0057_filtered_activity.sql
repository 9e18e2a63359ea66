-- Messages that `when` excluded, and tombstones that the handler skipped.
ALTER TABLE handstamp.activity
    ADD COLUMN filtered int8 NOT NULL DEFAULT 0, ADD COLUMN tombstones int8 NOT NULL DEFAULT 0;

INSERT INTO handstamp.migrations (version, name) VALUES (57, 'filtered_activity');
