-- Keeps the timers of one message key in order, and each timed event with its Kafka cluster.
ALTER TABLE handstamp.timers ADD COLUMN cluster text;
COMMENT ON COLUMN handstamp.timers.cluster IS 'As in handstamp.outbox.';
-- A whole key may not fit in an index entry.
CREATE INDEX timers_key ON handstamp.timers (substr(message_key, 1, 256), due_ms, id) WHERE message_key IS NOT NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (36, 'timed_events');
