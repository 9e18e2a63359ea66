-- Keeps the timers of one message key in order, and each timed event with its Kafka cluster.
ALTER TABLE handstamp_timers ADD COLUMN cluster TEXT;
CREATE INDEX handstamp_timers_key ON handstamp_timers (substr(message_key, 1, 256), due_ms, id) WHERE message_key IS NOT NULL;

INSERT INTO handstamp_migrations (version, name) VALUES (36, 'timed_events');
