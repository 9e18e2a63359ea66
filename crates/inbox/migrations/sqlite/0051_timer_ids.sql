-- Finds a delayed job by its id.
CREATE INDEX handstamp_timers_job ON handstamp_timers (event_id) WHERE consumer <> 0 AND schedule IS NULL;

INSERT INTO handstamp_migrations (version, name) VALUES (51, 'timer_ids');
