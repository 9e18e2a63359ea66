-- Only PostgreSQL has routines.
INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (75, 'unused_routines', 74);
