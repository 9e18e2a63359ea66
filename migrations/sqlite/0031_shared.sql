INSERT INTO handstamp_migrations (version, name) VALUES (31, 'shared');
