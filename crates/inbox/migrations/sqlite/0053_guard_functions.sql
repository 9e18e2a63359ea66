-- SQLite has no routines.

INSERT INTO handstamp_migrations (version, name) VALUES (53, 'guard_functions');
