-- A message that ends its process is found by what its row remembers: starts that got no further, then the message that
-- was being handled alone.
ALTER TABLE handstamp.progress
    ADD COLUMN started    int8,
    ADD COLUMN starts     int4 NOT NULL DEFAULT 0,
    ADD COLUMN crashed    int8,
    ADD COLUMN crashes    int4 NOT NULL DEFAULT 0,
    ADD COLUMN handled_by int8;
COMMENT ON COLUMN handstamp.progress.started IS 'next, when a worker last began to read with something to read.';
COMMENT ON COLUMN handstamp.progress.starts IS 'How often in a row workers began there.';
COMMENT ON COLUMN handstamp.progress.crashed IS 'The offset that was handled alone last.';
COMMENT ON COLUMN handstamp.progress.crashes IS 'How often a process ended meanwhile, without the one in handled_by.';
COMMENT ON COLUMN handstamp.progress.handled_by IS 'The process that began to handle it and has not said that it is still there.';

INSERT INTO handstamp.migrations (version, name) VALUES (11, 'restarts');
