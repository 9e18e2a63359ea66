-- The cluster and partitioner that every relay of the destination must use.
ALTER TABLE handstamp_relay_leases ADD COLUMN route TEXT;
-- Whether an operator or a worker that publishes chose the route.
ALTER TABLE handstamp_relay_leases ADD COLUMN is_claimed INTEGER NOT NULL DEFAULT 0;
-- The route of a relay that disagrees, until other_until.
ALTER TABLE handstamp_relay_leases ADD COLUMN other_route TEXT;
ALTER TABLE handstamp_relay_leases ADD COLUMN other_until INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (31, 'shared');
