-- Only PostgreSQL has the view and the routine that this changes.
INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (89, 'releasable_jobs', 74);
