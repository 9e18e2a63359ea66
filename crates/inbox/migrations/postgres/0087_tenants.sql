-- A tenant's rows take turns together, whether or not they have an order key.
ALTER TABLE handstamp.dead_letters ADD COLUMN tenant bytea;

DROP INDEX handstamp.dead_letters_turns;
CREATE INDEX dead_letters_turns ON handstamp.dead_letters (
    consumer, (attempts > 0 OR replays > 0),
    (CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END), replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (order_key IS NULL OR turn < -1);

CREATE OR REPLACE FUNCTION handstamp.close_held(
    letters bigint[],
    outcomes text[],
    kept bigint[],
    lease double precision,
    stopped text
)
 RETURNS boolean
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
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
            UPDATE handstamp.dead_letters
            SET closed_at = now(), outcome = result, replay_at = NULL, erased_at = now(), payload = NULL, headers = '',
                message_key = NULL, message_id = NULL, turn = NULL, tenant = NULL, timer_name = NULL, error = 'erased',
                replay_error = NULL, relay_error = NULL
            WHERE id = ANY (ARRAY(SELECT letter FROM unnest(letters, outcomes) AS given (letter, its) WHERE its = result))
              AND (closed_at IS NULL AND (failure_job IS NULL OR replay_at IS NOT NULL)) IS TRUE;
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
END $function$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (87, 'tenants', 74);
