-- Keeps a relay from sending another service's events to its own Kafka cluster.
-- The cluster id of the worker that wrote the event, or its bootstrap servers until they had answered. Null if unknown.
ALTER TABLE handstamp_outbox ADD COLUMN cluster TEXT;
-- A line for each cluster id that a relay found: the id, a space and the bootstrap servers.
ALTER TABLE handstamp_relay_leases ADD COLUMN addresses TEXT NOT NULL DEFAULT '';

INSERT INTO handstamp_migrations (version, name) VALUES (37, 'clusters');
