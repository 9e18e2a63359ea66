-- Only PostgreSQL changes in this version.

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (61, 'jobs_foreign_key', 57);
