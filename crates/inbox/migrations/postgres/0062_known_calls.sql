-- Records that a call has succeeded, although its message was not applied. Consumers that register after this migration get
-- a prefix in their idempotency keys.
ALTER TABLE handstamp.leases ADD COLUMN succeeded boolean NOT NULL DEFAULT false;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (62, 'known_calls', 57);
