-- Only PostgreSQL changes in this version.
INSERT INTO handstamp_migrations (version, name) VALUES (33, 'limits');
