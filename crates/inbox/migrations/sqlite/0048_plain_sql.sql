-- Only PostgreSQL has functions that submit and publish.

INSERT INTO handstamp_migrations (version, name) VALUES (48, 'plain_sql');
