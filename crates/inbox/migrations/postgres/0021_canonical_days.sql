-- As migration 20. Locking both tables in one transaction could deadlock with a worker that stores a result.
ALTER TABLE handstamp.inbox_by_day ADD COLUMN canonical int8;

INSERT INTO handstamp.migrations (version, name) VALUES (21, 'canonical_days');
