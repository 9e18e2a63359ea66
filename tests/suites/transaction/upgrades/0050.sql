-- Added by version 50: `on_dead`, and a cancelled job that has a failure job.
INSERT INTO {failure_handlers} (consumer, handler) VALUES (1, 1) ON CONFLICT DO NOTHING;
INSERT INTO {dead_letters} (consumer, reason, error, attempts, source, payload_digest, event_key, headers, closed_at, outcome, failure_job)
SELECT id, 'stored', '', 0, 'apply', <key>, <key>, <headers>, registered_at, 'dropped', '<event>' FROM {consumers} WHERE id = 1;
INSERT INTO {job_options} (consumer, has_sequence) VALUES (1, false) ON CONFLICT DO NOTHING;
