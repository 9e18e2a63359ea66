-- Only PostgreSQL has a guard procedure.

INSERT INTO handstamp_migrations (version, name) VALUES (44, 'small_guard');
