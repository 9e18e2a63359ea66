-- SQLite has no routines.

INSERT INTO handstamp_migrations (version, name) VALUES (52, 'qualified_types');
