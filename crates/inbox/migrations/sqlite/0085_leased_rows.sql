-- Only PostgreSQL has routines.
INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (85, 'leased_rows', 74);
