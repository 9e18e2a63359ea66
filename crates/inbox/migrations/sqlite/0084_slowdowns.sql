-- A restart does not end a slowdown.
ALTER TABLE handstamp_consumers ADD COLUMN slowed_build INTEGER;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (84, 'slowdowns', 74);
