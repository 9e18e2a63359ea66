-- Only PostgreSQL changes in this version.

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (65, 'submissions', 57);
