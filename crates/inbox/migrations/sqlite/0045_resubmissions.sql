-- Only PostgreSQL needs functions for resubmissions.

INSERT INTO handstamp_migrations (version, name) VALUES (45, 'resubmissions');
