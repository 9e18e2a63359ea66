-- Only PostgreSQL has external calls.
INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (77, 'call_prefixes', 74);
