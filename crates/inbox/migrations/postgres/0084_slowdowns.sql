-- A restart does not end a slowdown.
ALTER TABLE handstamp.consumers ADD COLUMN slowed_build bigint;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (84, 'slowdowns', 74);
