ALTER TABLE handstamp.consumers ADD COLUMN paused text;
COMMENT ON COLUMN handstamp.consumers.paused IS 'Why workers do not run this consumer, or null if they do.';

INSERT INTO handstamp.migrations (version, name) VALUES (24, 'pauses');
