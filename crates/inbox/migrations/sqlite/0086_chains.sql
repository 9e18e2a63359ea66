-- Only PostgreSQL has routines.
INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (86, 'chains', 74);
