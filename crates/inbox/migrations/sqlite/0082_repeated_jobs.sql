-- SQLite has no standby.
INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (82, 'repeated_jobs', 74);
