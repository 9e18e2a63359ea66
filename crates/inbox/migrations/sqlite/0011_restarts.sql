-- A message that ends its process is found by what its row remembers: starts that got no further, then the message that
-- was being handled alone.
ALTER TABLE handstamp_progress ADD COLUMN started INTEGER;
ALTER TABLE handstamp_progress ADD COLUMN starts INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_progress ADD COLUMN crashed INTEGER;
ALTER TABLE handstamp_progress ADD COLUMN crashes INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_progress ADD COLUMN handled_by INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (11, 'restarts');
