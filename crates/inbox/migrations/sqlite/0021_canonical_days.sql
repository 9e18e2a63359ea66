-- SQLite has no daily tables.
INSERT INTO handstamp_migrations (version, name) VALUES (21, 'canonical_days');
