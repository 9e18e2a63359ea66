-- Keeps these ids above those of the outbox table after a schema-only dump or a cleaner has emptied `sqlite_sequence`.
CREATE TRIGGER handstamp_sink_outbox_ids AFTER INSERT ON handstamp_sink_outbox WHEN NEW.id <= 1000000000000000
BEGIN
    UPDATE handstamp_sink_outbox SET id = id + 1000000000000000 WHERE id = NEW.id;
END;

INSERT INTO handstamp_migrations (version, name) VALUES (49, 'producers');
