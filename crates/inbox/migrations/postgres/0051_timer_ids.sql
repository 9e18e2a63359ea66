-- Finds a delayed job by its id. A whole id might not fit in an index entry.
CREATE INDEX timers_job ON handstamp.timers (substr(event_id, 1, 256) COLLATE "C") WHERE consumer <> 0 AND schedule IS NULL;

INSERT INTO handstamp.migrations (version, name) VALUES (51, 'timer_ids');
