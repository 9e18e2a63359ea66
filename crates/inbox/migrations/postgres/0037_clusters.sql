-- Keeps a relay from sending another service's events to its own Kafka cluster.
ALTER TABLE handstamp.outbox ADD COLUMN cluster text;
COMMENT ON COLUMN handstamp.outbox.cluster IS
    'The cluster id of the worker that wrote it, or its bootstrap servers until they had answered. Null if unknown.';
ALTER TABLE handstamp.relay_leases ADD COLUMN addresses text NOT NULL DEFAULT '';
COMMENT ON COLUMN handstamp.relay_leases.addresses IS 'A line for each cluster id that a relay found: the id, a space and the bootstrap servers.';

INSERT INTO handstamp.migrations (version, name) VALUES (37, 'clusters');
