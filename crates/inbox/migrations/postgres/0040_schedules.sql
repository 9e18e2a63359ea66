-- Lets a named timer repeat. Its `due_ms` is then the last second of the year 9999, so older workers never fire it.
ALTER TABLE handstamp.timers
    ADD COLUMN schedule text,
    ADD COLUMN next_ms int8 NOT NULL DEFAULT 0,
    ADD COLUMN local_ms int8 NOT NULL DEFAULT 0,
    ADD COLUMN ahead_ms int8 NOT NULL DEFAULT 0,
    ADD COLUMN missed int8 NOT NULL DEFAULT 0,
    ADD COLUMN declared_until int8 NOT NULL DEFAULT 0;
COMMENT ON COLUMN handstamp.timers.next_ms IS 'When a repeating timer is next due, in Unix milliseconds.';
COMMENT ON COLUMN handstamp.timers.local_ms IS 'For a fixed time of day, that period on its zone''s clock.';
COMMENT ON COLUMN handstamp.timers.ahead_ms IS 'How far a test has moved its schedule''s clock ahead of the database''s.';
COMMENT ON COLUMN handstamp.timers.missed IS 'How many of its periods have not run, because a later one was due too.';
COMMENT ON COLUMN handstamp.timers.declared_until IS 'For the schedule of an attribute, whose name is empty: until when no other replaces it.';
CREATE INDEX timers_repeating ON handstamp.timers (consumer, next_ms, id) WHERE due_ms = 253402300799000;

-- As `poll_timers`. It names the consumers that have a due schedule, or one that no worker declares any more.
CREATE FUNCTION handstamp.poll_schedules(names text[], recent_ms int8) RETURNS TABLE (kind text, subject text, number int8)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET jit = off SET plan_cache_mode = force_generic_plan SET lock_timeout = '1s' AS $$
DECLARE
    now_ms int8 := floor(extract(epoch FROM statement_timestamp()) * 1000);
BEGIN
    RETURN QUERY SELECT 'schedules', c.name, 0::int8 FROM handstamp.consumers c WHERE c.name = ANY (names) AND coalesce(
        (SELECT true FROM handstamp.timers t
         WHERE t.consumer = c.id AND t.due_ms = 253402300799000 AND c.paused IS NULL
           AND t.next_ms BETWEEN coalesce(now_ms - recent_ms, 0) AND now_ms ORDER BY t.next_ms DESC LIMIT 1),
        (SELECT true FROM handstamp.timers t WHERE t.name = '' AND t.consumer = c.id AND t.declared_until < now_ms));
END $$;

GRANT EXECUTE ON FUNCTION handstamp.poll_schedules TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (40, 'schedules');
