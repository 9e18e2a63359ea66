-- A timer's job keeps the timer's name, and a schedule finds its unfinished run.
ALTER TABLE handstamp.dead_letters ADD COLUMN timer_name text;

CREATE INDEX dead_letters_timer ON handstamp.dead_letters (consumer, timer_name)
    WHERE timer_name IS NOT NULL AND closed_at IS NULL;

-- A period's job has the headers `event_id` and `period_due` first. The ids of one schedule share their last 22 bytes.
CREATE INDEX dead_letters_series ON handstamp.dead_letters (consumer, substr(headers, 31, 22))
    WHERE replay_at IS NOT NULL AND substr(headers, 53, 14) = decode('0000000a706572696f645f647565', 'hex');

-- Deletes the jobs of a timer's name that wait, and returns their ids. With `if_absent`, it deletes the timer instead.
CREATE FUNCTION handstamp.withdraw_timer_jobs(of_name text, of_consumer text, if_absent boolean, keeps_periods boolean)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
    ids pg_catalog.int8[];
    keys pg_catalog.bytea[];
BEGIN
    IF NOT (has_table_privilege('handstamp.dead_letters'::regclass, 'UPDATE')
            AND has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE')) THEN RETURN; END IF;
    ids := ARRAY(SELECT id FROM handstamp.dead_letters
                 WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL
                   AND (replay_at IS NOT NULL AND taken = 0 AND failure_job IS NULL
                        AND NOT (keeps_periods AND substr(headers, 53, 14) = decode('0000000a706572696f645f647565', 'hex'))) IS TRUE
                 FOR UPDATE);
    IF ids = '{}' THEN RETURN; END IF;
    -- No call can begin now.
    ids := ARRAY(SELECT id FROM handstamp.dead_letters
                 WHERE id = ANY (ids) AND (if_absent OR (consumer, event_key) NOT IN (
                     SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0 OR confirmed)));
    RETURN QUERY SELECT convert_from(substr(headers, 17, get_byte(headers, 14) * 256 + get_byte(headers, 15)), 'UTF8') COLLATE "default"
                 FROM handstamp.dead_letters WHERE id = ANY (ids);
    IF if_absent THEN
        PERFORM handstamp.cancel_timer(of_name, of_consumer, '', '');
        RETURN;
    END IF;
    WITH deleted AS (DELETE FROM handstamp.dead_letters WHERE id = ANY (ids) RETURNING order_key)
    SELECT array_agg(order_key) INTO keys FROM deleted;
    -- As `wake_head`.
    ids := ARRAY(SELECT (SELECT id FROM handstamp.dead_letters
                         WHERE consumer = target AND order_key BETWEEN key AND key AND closed_at IS NULL
                         ORDER BY order_key, id LIMIT 1) FROM unnest(keys) AS key);
    UPDATE handstamp.dead_letters SET replay_at = statement_timestamp()
    WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters WHERE id = ANY (ids) AND (replay_at <= now() AND taken = 0) IS TRUE
                          FOR UPDATE SKIP LOCKED));
END $$;

-- Returns the unfinished jobs of a timer's name.
CREATE FUNCTION handstamp.timer_jobs(of_name text, of_consumer text)
RETURNS SETOF handstamp.dead_letters LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
BEGIN
    IF NOT has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT') THEN RETURN; END IF;
    RETURN QUERY SELECT * FROM handstamp.dead_letters WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.withdraw_timer_jobs, handstamp.timer_jobs TO PUBLIC;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (64, 'timer_jobs', 57);
