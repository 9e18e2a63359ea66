-- A failover can lose acknowledged messages, so a queue records the run of the server that its group relies on.
ALTER TABLE handstamp.queues ADD COLUMN server_started_ms bigint, ADD COLUMN timeline text;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (80, 'server_runs', 74);
