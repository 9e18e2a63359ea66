-- Only a relay of 0.1.4 or older needs this index.
DROP INDEX IF EXISTS handstamp_sink_outbox_refused;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (60, 'unused_objects', 57);
