-- Only PostgreSQL needs functions for these lookups.

INSERT INTO handstamp_migrations (version, name) VALUES (41, 'lookups');
