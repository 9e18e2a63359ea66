ALTER TABLE handstamp.heartbeats ADD COLUMN failed int8 NOT NULL DEFAULT 0, ADD COLUMN parked int8 NOT NULL DEFAULT 0;
ALTER TABLE handstamp.activity ADD COLUMN failed int8 NOT NULL DEFAULT 0, ADD COLUMN parked int8 NOT NULL DEFAULT 0;
COMMENT ON COLUMN handstamp.activity.failed IS 'Failed attempts.';

INSERT INTO handstamp.migrations (version, name) VALUES (27, 'failures');
