-- A failover can lose acknowledged messages, so a queue records the run of the server that its group relies on.
ALTER TABLE handstamp_queues ADD COLUMN server_started_ms INTEGER;
ALTER TABLE handstamp_queues ADD COLUMN timeline TEXT;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (80, 'server_runs', 74);
