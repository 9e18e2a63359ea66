-- Why workers do not run this consumer, or null if they do.
ALTER TABLE handstamp_consumers ADD COLUMN paused TEXT;

INSERT INTO handstamp_migrations (version, name) VALUES (24, 'pauses');
