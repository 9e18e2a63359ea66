-- Records that a call has succeeded, although its message was not applied.
ALTER TABLE handstamp_leases ADD COLUMN succeeded INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (62, 'known_calls', 57);
