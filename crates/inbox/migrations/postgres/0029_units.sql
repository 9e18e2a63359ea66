-- Retries and replays exclude the live messages of their ordering unit, keep their order, and run in batches.
ALTER TABLE handstamp.dead_letters ADD COLUMN unit int4, ADD COLUMN overtaken int4 NOT NULL DEFAULT 0;
COMMENT ON COLUMN handstamp.dead_letters.unit IS 'A hash of its ordering unit at a queue broker, -1 if it has none, or null if unknown.';
COMMENT ON COLUMN handstamp.dead_letters.overtaken IS '0 until a later message passes it. It precedes only later rows with at least this value.';

-- The failed messages that do not block their message key.
CREATE INDEX dead_letters_failed ON handstamp.dead_letters (consumer, sha256(coalesce(message_key, '')), overtaken)
    WHERE reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
           AND (overtaken = 0 OR replay_at IS NOT NULL);
-- The scheduled messages that have been tried before.
CREATE INDEX dead_letters_due ON handstamp.dead_letters (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (attempts > 0 OR replays > 0);

ALTER TABLE handstamp.leases ADD COLUMN units int8, ADD COLUMN is_exclusive boolean, ADD COLUMN reserved_until timestamptz;
COMMENT ON COLUMN handstamp.leases.units IS 'One bit for each unit lock that the call holds until locked_until.';
COMMENT ON COLUMN handstamp.leases.reserved_until IS 'Until when live calls leave those units to this retry.';

-- These functions force index scans, because a plan that was cached while the table was empty would scan a backlog.

-- Returns the failed messages with one of these message keys, up to a level and an id. An empty key stands for none.
CREATE FUNCTION handstamp.failed_with_keys(owner int2, keys bytea[], level int4, last int8)
RETURNS TABLE (id int8, source text, unit int4, message_key bytea, overtaken int4, is_scheduled boolean)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT d.id, coalesce(d.topic, d.source), coalesce(d.partition, d.unit), d.message_key, d.overtaken, d.replay_at IS NOT NULL
    FROM handstamp.dead_letters d
    WHERE d.consumer = owner AND d.reason = 'failed' AND d.order_key IS NULL AND d.closed_at IS NULL AND d.overtaken <= level
      AND (d.overtaken = 0 OR d.replay_at IS NOT NULL)
      AND (d.id <= last) IS TRUE AND sha256(coalesce(d.message_key, '')) = ANY (ARRAY(SELECT sha256(k) FROM unnest(keys) AS k));
END $$;

-- Takes shared unit locks without waiting. Returns whether it got them and no failed message precedes these keys.
CREATE FUNCTION handstamp.enter_units(owner int2, locks int8[], origin text, keys bytea[], units int4[], level int4)
RETURNS boolean
LANGUAGE plpgsql STRICT
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    one_key bytea;
    unit_lock int8;
BEGIN
    FOREACH unit_lock IN ARRAY locks LOOP
        IF NOT pg_try_advisory_xact_lock_shared(unit_lock) THEN
            -- The transaction's snapshot is older than that retry, even if a later request gets the lock at once.
            PERFORM set_config('handstamp.unit_was_busy', 'on', true);
        END IF;
    END LOOP;
    IF current_setting('handstamp.unit_was_busy', true) = 'on' THEN RETURN false; END IF;
    -- A few keys are cheaper to look up than the rows that an old snapshot keeps in the index.
    IF cardinality(keys) <= 4 THEN
        FOREACH one_key IN ARRAY keys LOOP
            PERFORM FROM handstamp.dead_letters
            WHERE consumer = owner AND reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
           AND (overtaken = 0 OR replay_at IS NOT NULL)
              AND sha256(coalesce(message_key, '')) = sha256(one_key) AND overtaken <= level LIMIT 1;
            EXIT WHEN FOUND;
        END LOOP;
    ELSE
        PERFORM FROM handstamp.dead_letters
        WHERE consumer = owner AND reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
           AND (overtaken = 0 OR replay_at IS NOT NULL) LIMIT 1;
    END IF;
    IF NOT FOUND THEN RETURN true; END IF;
    RETURN NOT EXISTS (SELECT FROM handstamp.failed_with_keys(owner, keys, level, 9223372036854775807)
                       WHERE source = origin AND (message_key IS NOT NULL OR unit IS NULL OR unit = ANY (units)));
END $$;

-- Takes unit locks, waiting up to this many milliseconds. Returns the position of the lock that it did not get,
-- -1 if one was busy at first, and otherwise 0.
CREATE FUNCTION handstamp.lock_units(locks int8[], is_exclusive boolean, patience int4) RETURNS int4
LANGUAGE plpgsql SET lock_timeout = 0 AS $$
DECLARE
    unit_lock int8;
    waited boolean := current_setting('handstamp.unit_was_busy', true) = 'on';
    deadline timestamptz := clock_timestamp()
        + least(patience * interval '1 ms', nullif(current_setting('statement_timeout')::interval, '0') / 2);
BEGIN
    FOREACH unit_lock IN ARRAY locks LOOP
        CONTINUE WHEN CASE WHEN is_exclusive THEN pg_try_advisory_xact_lock(unit_lock)
                           ELSE pg_try_advisory_xact_lock_shared(unit_lock) END;
        waited := true;
        PERFORM set_config('lock_timeout', greatest(1, date_part('epoch', deadline - clock_timestamp()) * 1000)::int4::text, true);
        IF is_exclusive THEN PERFORM pg_advisory_xact_lock(unit_lock); ELSE PERFORM pg_advisory_xact_lock_shared(unit_lock); END IF;
    END LOOP;
    RETURN CASE WHEN waited THEN -1 ELSE 0 END;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    RETURN array_position(locks, unit_lock);
END $$;

-- Returns how many of these rows may still run, and have the number of failures and the level that the worker read.
CREATE FUNCTION handstamp.count_runnable(letters int8[], tries int4[], is_leased boolean, stopped text) RETURNS int8
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (SELECT count(*) FROM unnest(letters, tries) AS expected (id, tried)
            WHERE (SELECT closed_at IS NULL AND replays + overtaken = tried
                          AND CASE WHEN replay_at IS NULL THEN reason IN ('blocked', 'early') AND replay_error IS DISTINCT FROM stopped
                                   ELSE taken > 0 OR replay_at <= now() OR NOT is_leased END
                   FROM handstamp.dead_letters d WHERE d.id = expected.id));
END $$;

-- Closes applied rows, and queues the next row of each blocked key or unblocks it. Leases the rows in `kept`, which the
-- worker runs next. Returns whether all rows were open.
CREATE FUNCTION handstamp.close_held(letters int8[], outcomes text[], kept int8[], lease float8, stopped text) RETURNS boolean
LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    run record;
    owner int2;
    keys bytea[] := '{}';
    blocked_key bytea;
    result text;
    head int8;
    changed int8;
    closed int8 := 0;
    has_stored boolean := false;
BEGIN
    FOR run IN SELECT consumer, order_key, max(id) AS last, bool_or(reason = 'stored') AS is_stored
               FROM handstamp.dead_letters WHERE id = ANY (letters) GROUP BY 1, 2 ORDER BY 2
    LOOP
        has_stored := has_stored OR run.is_stored;
        CONTINUE WHEN run.order_key IS NULL;
        CONTINUE WHEN NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = run.consumer AND order_key = run.order_key);
        owner := run.consumer;
        keys := keys || run.order_key;
        -- Only a key that may be unblocked has to wait for the transactions that park behind it.
        PERFORM FROM handstamp.dead_letters
        WHERE consumer = owner AND order_key BETWEEN run.order_key AND run.order_key AND closed_at IS NULL AND id > run.last
        ORDER BY order_key DESC, id DESC LIMIT 1;
        IF NOT FOUND THEN
            UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = owner AND order_key = run.order_key;
        END IF;
    END LOOP;

    -- IS TRUE hides a condition from the partial indexes, which cannot look up an id.
    IF has_stored THEN
        DELETE FROM handstamp.dead_letters WHERE id = ANY (letters) AND (reason = 'stored' AND closed_at IS NULL) IS TRUE;
        GET DIAGNOSTICS closed = ROW_COUNT;
    END IF;
    IF closed < cardinality(letters) THEN
        FOR result IN SELECT DISTINCT unnest(outcomes) LOOP
            UPDATE handstamp.dead_letters SET closed_at = now(), outcome = result, replay_at = NULL
            WHERE id = ANY (ARRAY(SELECT letter FROM unnest(letters, outcomes) AS given (letter, its) WHERE its = result))
              AND (closed_at IS NULL) IS TRUE;
            GET DIAGNOSTICS changed = ROW_COUNT;
            closed := closed + changed;
        END LOOP;
    END IF;

    FOREACH blocked_key IN ARRAY keys LOOP
        FOR pass IN 1..2 LOOP
            SELECT id INTO head FROM handstamp.dead_letters
            WHERE consumer = owner AND order_key BETWEEN blocked_key AND blocked_key AND closed_at IS NULL
            ORDER BY order_key, id LIMIT 1 FOR UPDATE;
            EXIT WHEN head IS NOT NULL OR pass = 2;
            -- An operator may have dropped the successors since they were seen.
            UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = owner AND order_key = blocked_key;
        END LOOP;
        IF head IS NULL THEN
            DELETE FROM handstamp.blocked WHERE consumer = owner AND order_key = blocked_key;
        ELSE
            UPDATE handstamp.dead_letters SET replay_at = now(), replay_error = NULL, taken = 0
            WHERE id = head AND (reason = 'blocked' AND replay_at IS NULL AND replay_error IS DISTINCT FROM stopped) IS TRUE;
        END IF;
    END LOOP;

    IF cardinality(kept) > 0 THEN
        UPDATE handstamp.dead_letters SET replay_at = clock_timestamp() + make_interval(secs => lease), taken = greatest(taken, 1)
        WHERE id = ANY (kept) AND (replay_at <= now()) IS TRUE;
    END IF;
    RETURN closed = cardinality(letters);
END $$;

-- They run with their caller's privileges, so this grants no access to a table.
GRANT EXECUTE ON FUNCTION handstamp.failed_with_keys, handstamp.enter_units, handstamp.lock_units, handstamp.count_runnable,
    handstamp.close_held TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (29, 'units');
