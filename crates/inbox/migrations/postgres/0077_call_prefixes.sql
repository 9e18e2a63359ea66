-- A consumer that registered before migration 62 has no prefix in its idempotency keys, because providers may know them.
ALTER TABLE handstamp.consumers ADD COLUMN has_call_prefix boolean NOT NULL DEFAULT true;
UPDATE handstamp.consumers SET has_call_prefix = false
WHERE registered_at <= (SELECT applied_at FROM handstamp.migrations WHERE version = 62);

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (77, 'call_prefixes', 74);
