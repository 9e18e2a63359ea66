-- Events that wait for their turn in a sequence are counted while there are more.
CREATE INDEX dead_letters_early ON handstamp.dead_letters (consumer) WHERE reason = 'early' AND closed_at IS NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (10, 'early');
