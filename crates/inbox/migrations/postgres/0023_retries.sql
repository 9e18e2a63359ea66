-- A dead letter whose handler failed is retried on a schedule. replay_at holds the next retry.
ALTER TABLE handstamp.dead_letters ADD COLUMN retrying_since timestamptz;
COMMENT ON COLUMN handstamp.dead_letters.retrying_since IS 'When its automatic retries began. They have ended if replay_at is null.';

INSERT INTO handstamp.migrations (version, name) VALUES (23, 'retries');
