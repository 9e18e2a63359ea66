-- Providers expire idempotency keys, so a retry is only safe for a limited time after the first unanswered call.
ALTER TABLE handstamp.leases ADD COLUMN first_called_at timestamptz;
COMMENT ON COLUMN handstamp.leases.first_called_at IS 'When the oldest open call began. Null: use called_at.';

INSERT INTO handstamp.migrations (version, name) VALUES (15, 'first_call');
