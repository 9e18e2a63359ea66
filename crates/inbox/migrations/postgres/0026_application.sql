-- Consumer 0 marks the events that application code publishes.
-- Dropping the foreign key locks both tables, and handlers lock the consumers first.
LOCK TABLE handstamp.consumers IN ACCESS EXCLUSIVE MODE;
ALTER TABLE handstamp.outbox DROP CONSTRAINT IF EXISTS outbox_consumer_fkey;
COMMENT ON COLUMN handstamp.outbox.consumer IS 'The consumer whose handler published it, or 0 for application code.';

INSERT INTO handstamp.migrations (version, name) VALUES (26, 'application');
