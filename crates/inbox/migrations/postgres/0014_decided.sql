-- The key of an event stays for as long as a dead letter has it: a replay has to find out that it was applied.
CREATE INDEX dead_letters_key ON handstamp.dead_letters (consumer, event_key)
    WHERE closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (14, 'decided');
