-- Failed attempts and parked messages.
ALTER TABLE handstamp_heartbeats ADD COLUMN failed INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_heartbeats ADD COLUMN parked INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_activity ADD COLUMN failed INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_activity ADD COLUMN parked INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name) VALUES (27, 'failures');
