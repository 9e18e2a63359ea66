-- Providers expire idempotency keys, so a retry is only safe for a limited time after the first unanswered call.
-- When the oldest open call began, in milliseconds since 1970. Null: use called_at.
ALTER TABLE handstamp_leases ADD COLUMN first_called_at INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (15, 'first_call');
