-- Only PostgreSQL changes in this version.

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (66, 'kept_webhooks', 57);
