-- The cluster and partitioner that every relay of the destination must use.
ALTER TABLE handstamp_relay_leases ADD COLUMN route TEXT;

INSERT INTO handstamp_migrations (version, name) VALUES (31, 'shared');
