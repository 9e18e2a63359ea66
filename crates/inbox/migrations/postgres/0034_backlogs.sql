-- Keeps the order and the pace of retries without reading or writing a whole backlog.
ALTER TABLE handstamp.dead_letters ADD COLUMN gained_order_key boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN handstamp.dead_letters.gained_order_key IS 'Whether a redelivery gave it its order key.';
CREATE INDEX dead_letters_gained ON handstamp.dead_letters (consumer, (id + 0))
    WHERE gained_order_key AND order_key IS NOT NULL AND closed_at IS NULL;

ALTER TABLE handstamp.dead_letters ADD COLUMN unit_rests_until timestamptz;
COMMENT ON COLUMN handstamp.dead_letters.unit_rests_until IS 'Until when the automatic retries of its unit wait, even if they are due.';
CREATE INDEX dead_letters_resting ON handstamp.dead_letters (consumer, unit_rests_until) WHERE unit_rests_until IS NOT NULL;

-- Lists the failed messages that share an order, oldest first. Without a message key they must also share a unit.
-- The unit -2 is unknown, and -3 stands for any.
DROP INDEX handstamp.dead_letters_failed;
CREATE INDEX dead_letters_failed ON handstamp.dead_letters
    (consumer, sha256(coalesce(message_key, '')), overtaken, coalesce(topic, source),
     (CASE WHEN message_key IS NULL THEN coalesce(partition, unit, -2) ELSE -3 END), (id + 0))
    WHERE reason = 'failed' AND order_key IS NULL AND closed_at IS NULL AND (overtaken = 0 OR replay_at IS NOT NULL);

-- Returns any max_rows failed messages for each message key, up to a level and an id. An empty key stands for none.
CREATE FUNCTION handstamp.sample_failed(owner int2, keys bytea[], level int4, last int8, max_rows int8)
RETURNS TABLE (id int8, source text, unit int4, message_key bytea, overtaken int4, is_scheduled boolean)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY
    SELECT failed.* FROM (SELECT DISTINCT unnest(keys)) AS wanted (one_key), LATERAL (
        SELECT d.id, coalesce(d.topic, d.source), coalesce(d.partition, d.unit), d.message_key, d.overtaken, d.replay_at IS NOT NULL
        FROM handstamp.dead_letters d
        WHERE d.consumer = owner AND d.reason = 'failed' AND d.order_key IS NULL AND d.closed_at IS NULL
          AND (d.overtaken = 0 OR d.replay_at IS NOT NULL) AND sha256(coalesce(d.message_key, '')) = sha256(one_key)
          AND d.overtaken <= level AND d.id + 0 <= last
        ORDER BY d.overtaken LIMIT max_rows) AS failed;
END $$;

-- Returns one message key's oldest failed messages between two ids: max_rows for each unit and each level up to this one.
CREATE FUNCTION handstamp.oldest_failed(owner int2, one_key bytea, origin text, units int4[], level int4,
                                        above int8, below int8, max_rows int8)
RETURNS TABLE (id int8, source text, unit int4, message_key bytea, overtaken int4, is_scheduled boolean)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    one_level int4 := -1;
    one_unit int4;
BEGIN
    WHILE one_level < level LOOP
        SELECT d.overtaken INTO one_level FROM handstamp.dead_letters d
        WHERE d.consumer = owner AND d.reason = 'failed' AND d.order_key IS NULL AND d.closed_at IS NULL
          AND (d.overtaken = 0 OR d.replay_at IS NOT NULL) AND sha256(coalesce(d.message_key, '')) = sha256(one_key)
          AND d.overtaken > one_level AND d.overtaken <= level
        ORDER BY d.overtaken LIMIT 1;
        EXIT WHEN NOT FOUND;
        FOREACH one_unit IN ARRAY units LOOP
            RETURN QUERY
            SELECT d.id, coalesce(d.topic, d.source), coalesce(d.partition, d.unit), d.message_key, d.overtaken, d.replay_at IS NOT NULL
            FROM handstamp.dead_letters d
            WHERE d.consumer = owner AND d.reason = 'failed' AND d.order_key IS NULL AND d.closed_at IS NULL
              AND (d.overtaken = 0 OR d.replay_at IS NOT NULL) AND sha256(coalesce(d.message_key, '')) = sha256(one_key)
              AND d.overtaken = one_level AND coalesce(d.topic, d.source) = origin
              AND CASE WHEN d.message_key IS NULL THEN coalesce(d.partition, d.unit, -2) ELSE -3 END = one_unit
              AND d.id + 0 > above AND d.id + 0 < below
            ORDER BY d.id + 0 LIMIT max_rows;
        END LOOP;
    END LOOP;
END $$;

-- Takes shared unit locks without waiting. Returns whether it got them and no failed message precedes these keys.
CREATE OR REPLACE FUNCTION handstamp.enter_units(owner int2, locks int8[], origin text, keys bytea[], units int4[], level int4)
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
    RETURN NOT EXISTS (
        SELECT FROM handstamp.sample_failed(owner, keys, level, 9223372036854775807, 1) AS sample,
                    handstamp.oldest_failed(owner, coalesce(sample.message_key, ''), origin, units || ARRAY[-2, -3], level,
                                            0, 9223372036854775807, 1));
END $$;

GRANT EXECUTE ON FUNCTION handstamp.sample_failed, handstamp.oldest_failed TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (34, 'backlogs');
