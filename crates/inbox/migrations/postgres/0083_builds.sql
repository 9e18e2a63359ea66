-- A deploy releases the dead letters that another build could not apply.
ALTER TABLE handstamp.dead_letters ADD COLUMN failed_build bigint;

-- Workers report every dead letter that needs a person, whatever its reason.
DROP INDEX handstamp.dead_letters_unretried;
CREATE INDEX dead_letters_unretried ON handstamp.dead_letters (consumer, parked_at)
    WHERE replay_at IS NULL AND closed_at IS NULL AND (reason = 'failed' OR failed_build IS NOT NULL
        OR order_key IS NOT NULL AND (reason <> 'blocked' OR replay_error = 'stopped by an operator'));

CREATE OR REPLACE FUNCTION handstamp.poll(names text[], has_outbox boolean, recent bigint[])
 RETURNS TABLE(kind text, subject text, number bigint)
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET enable_bitmapscan TO 'off'
 SET enable_sort TO 'off'
 SET enable_incremental_sort TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
 SET lock_timeout TO '1s'
AS $function$
DECLARE
    is_full boolean := cardinality(recent) = 0;
    since timestamptz := CASE WHEN is_full THEN '-infinity' ELSE now() - interval '2 s' END;
    -- With a constant, the planner would rewrite the condition, and no longer match the index.
    is_retry boolean := false;
    shards int2[] := ARRAY(SELECT generate_series(0, 63));
BEGIN
    IF is_full THEN recent := '{0,0,0}'; END IF;
    RETURN QUERY SELECT facts.kind, t, facts.number
    FROM unnest('{dead_letters,outbox,sink_outbox}'::text[]) AS t,
         LATERAL (VALUES ('last_id', handstamp.last_id(t)),
                         ('rows', pg_stat_get_dead_tuples(to_regclass('handstamp.' || t)))) AS facts (kind, number);
    RETURN QUERY SELECT facts.kind, c.name, 0::int8 FROM handstamp.consumers c, LATERAL (
        SELECT (SELECT id FROM handstamp.dead_letters
                WHERE (consumer, id) > (c.id, recent[1]) AND consumer <= c.id AND replay_at IS NOT NULL AND closed_at IS NULL
                ORDER BY consumer, id LIMIT 1) AS scheduled OFFSET 0
    ) AS first, LATERAL (
        SELECT 'paused' WHERE c.paused IS NOT NULL
        UNION ALL SELECT 'due' WHERE coalesce(
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND order_key IS NULL AND (attempts > 0 OR replays > 0) = is_retry
               AND CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END = -1
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC, id DESC LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND attempts = 0 AND replays = 0
               AND (order_key IS NOT NULL OR turn IS NOT NULL)
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND (attempts > 0 OR replays > 0)
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC LIMIT 1))
        UNION ALL SELECT 'waiting' WHERE scheduled IS NOT NULL OR is_full AND coalesce(
            (SELECT true FROM handstamp.dead_letters WHERE consumer = c.id AND order_key IS NOT NULL AND closed_at IS NULL
             ORDER BY order_key, id LIMIT 1),
            (SELECT true FROM handstamp.dead_letters WHERE consumer = c.id AND reason = 'early' AND closed_at IS NULL LIMIT 1))
        UNION ALL (SELECT 'parked' FROM handstamp.dead_letters
                   WHERE is_full AND consumer = c.id AND closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL
                   ORDER BY event_key LIMIT 1)
        UNION ALL (SELECT 'unretried' FROM handstamp.dead_letters
                   WHERE is_full AND consumer = c.id AND replay_at IS NULL AND closed_at IS NULL AND (reason = 'failed' OR failed_build IS NOT NULL
                     OR order_key IS NOT NULL AND (reason <> 'blocked' OR replay_error = 'stopped by an operator'))
                   ORDER BY parked_at LIMIT 1)
    ) AS facts (kind) WHERE c.name = ANY (names);
    IF NOT has_outbox THEN RETURN; END IF;
    RETURN QUERY SELECT 'events', 'kafka', 0::int8 FROM handstamp.outbox WHERE shard = ANY (shards) AND id > recent[2]
                 ORDER BY shard, id LIMIT 1;
    IF is_full THEN
        RETURN QUERY WITH RECURSIVE sinks (name) AS (
            (SELECT destination FROM handstamp.sink_outbox ORDER BY 1 LIMIT 1)
            UNION ALL SELECT (SELECT destination FROM handstamp.sink_outbox WHERE destination > name ORDER BY 1 LIMIT 1)
            FROM sinks WHERE name IS NOT NULL
        ) SELECT 'events', name, 0::int8 FROM sinks WHERE name IS NOT NULL;
    ELSE
        RETURN QUERY SELECT DISTINCT 'events', destination, 0::int8
                     FROM (SELECT destination FROM handstamp.sink_outbox WHERE id > recent[3] ORDER BY id) AS events;
    END IF;
END $function$;

-- A job that is run again takes its key again.
CREATE OR REPLACE FUNCTION handstamp.retry_job(consumer text, id text)
 RETURNS boolean
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
AS $function$
#variable_conflict use_variable
DECLARE
    consumer_name pg_catalog.text COLLATE "default" := consumer;
    ids pg_catalog.int8[];
    copy pg_catalog.record;
BEGIN
    ids := ARRAY(SELECT row_id FROM handstamp.find_jobs(consumer_name, ARRAY[id], '') WHERE state IN ('failed', 'cancelled'));
    PERFORM FROM handstamp.dead_letters d WHERE d.id = ANY (ids) ORDER BY d.id FOR UPDATE;
    SELECT * INTO copy FROM handstamp.find_jobs(consumer_name, ARRAY[id], '')
    ORDER BY array_position('{decided,applied,waiting,postponed,timer,failed,cancelled}', state), row_id DESC LIMIT 1;
    UPDATE handstamp.dead_letters d
    SET reason = 'stored', replay_at = statement_timestamp(), attempts = 0, replays = 0, taken = 0, replay_error = NULL,
        retrying_since = NULL, closed_at = NULL, outcome = NULL, failed_build = NULL,
        -- A job that failed for good has given up its place in its key's order.
        gained_order_key = gained_order_key OR closed_at IS NOT NULL OR order_key IS NULL,
        order_key = coalesce(order_key, (SELECT substr(sha256(E'apply\\000'::bytea || nullif(d.message_key, '')), 1, 16)
                                         FROM handstamp.consumers c WHERE c.id = d.consumer AND c.orders_jobs))
    WHERE d.id = copy.row_id AND d.id = ANY (ids) AND copy.state IN ('failed', 'cancelled') AND erased_at IS NULL;
    RETURN FOUND;
END $function$;

-- An empty key is no key.
CREATE OR REPLACE FUNCTION handstamp.write_job(
    consumer text,
    payload bytea,
    id text,
    key_bytes bytea,
    headers jsonb,
    run_at timestamp with time zone
)
 RETURNS text
 LANGUAGE plpgsql
AS $function$
#variable_conflict use_variable
DECLARE
    -- One argument's collation applies to all. The lookups need the default one to match exactly and to use indexes.
    consumer_name pg_catalog.text COLLATE "default" := consumer;
    id_bytes pg_catalog.bytea := convert_to(id, 'UTF8');
    encoded pg_catalog.bytea := coalesce(handstamp.encode_headers(headers), '');
    target pg_catalog.int2;
    is_ordered boolean;
    order_key pg_catalog.bytea;
    key_hash pg_catalog.int4;
    event_key pg_catalog.bytea;
    digest pg_catalog.bytea;
    due_ms pg_catalog.int8;
    clock_us pg_catalog.int8;
    definition pg_catalog.text;
    has_fresh_id boolean := id IS NULL;
BEGIN
    IF payload IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job needs a payload of at most 1000000 bytes';
    ELSIF id = '' OR length(id_bytes) > 4096 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job''s id must have 1 to 4096 bytes; omit it to generate one';
    ELSIF length(payload) + coalesce(length(id_bytes), 36) + coalesce(length(key_bytes), 0) + length(encoded) > 1048000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job''s payload, id, key and headers must total at most 1048000 bytes';
    END IF;
    SELECT c.id, c.orders_jobs, c.key_definition INTO target, is_ordered, definition
    FROM handstamp.consumers c WHERE c.name = consumer_name;
    IF NOT FOUND THEN
        RAISE undefined_object USING MESSAGE = format(
            'there is no consumer %L; to register it, start a worker that adds its handler with `consume_enqueued`', consumer);
    END IF;
    -- As `order_keys::digest` and `key_hash`.
    IF is_ordered AND run_at IS NULL THEN
        order_key := substr(sha256(E'apply\\000'::bytea || nullif(key_bytes, '')), 1, 16);
    ELSE
        key_hash := ('x' || encode(sha256(key_bytes), 'hex'))::bit(32)::int4 & 2147483647;
    END IF;

    -- As `timers::set`.
    IF run_at IS NOT NULL THEN
        IF run_at >= '2969-05-03 00:00+00' THEN
            RAISE invalid_parameter_value USING MESSAGE = 'run_at is many centuries away; check the unit of its time';
        END IF;
        due_ms := greatest(ceil(extract(epoch FROM run_at) * 1000), floor(extract(epoch FROM statement_timestamp()) * 1000));
        IF NOT has_fresh_id AND handstamp.has_job_ids(target, definition)
           AND NOT handstamp.is_new_job(consumer_name, id, '', payload, key_bytes, encoded, false) THEN RETURN id; END IF;
        id := coalesce(id, handstamp.uuid_at(due_ms));
        -- Timers with one due time fire in the order of their ids, so those include the microseconds.
        clock_us := extract(epoch FROM clock_timestamp()) * 1000000;
        INSERT INTO handstamp.timers
            (id, due_ms, consumer, publisher, destination, topic, event_id, message_key, payload, headers, turn)
        VALUES (overlay(handstamp.uuid_at(clock_us / 1000) PLACING lpad(to_hex(clock_us % 1000), 3, '0') FROM 16),
                due_ms, target, 0, '', '', id, key_bytes, payload, encoded, coalesce(1 + key_hash % 63, 0));
        RETURN id;
    END IF;

    IF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
        id_bytes := convert_to(id, 'UTF8');
    END IF;
    -- As `NewJob::new`.
    event_key := E'\\002'::bytea || id_bytes;
    IF length(id_bytes) > 64 THEN
        event_key := E'\\005'::bytea || sha256(event_key);
    END IF;
    digest := sha256(E'\\001'::bytea || sha256(payload) || E'\\001'::bytea || sha256(event_key));
    IF NOT has_fresh_id THEN
        digest := CASE WHEN handstamp.has_job_ids(target, definition) THEN sha256(event_key)
                       ELSE coalesce(sha256(digest || handstamp.job_envelope(key_bytes, encoded)), digest) END;
    END IF;
    encoded := int4send(8) || 'event_id'::bytea || int4send(length(id_bytes)) || id_bytes || encoded;

    -- As `insert_one`. Each attempt can meet another submission of the job, which finishes before the next check.
    FOR attempt IN 1 .. 20 LOOP
        IF NOT has_fresh_id AND NOT handstamp.is_new_job(consumer_name, id, digest, payload, key_bytes, encoded, true) THEN
            RETURN id;
        END IF;
        IF attempt > 1 THEN
            -- A cached plan may date from an empty table, and EXECUTE keeps none.
            EXECUTE 'DELETE FROM handstamp.dead_letters WHERE consumer = $1 AND source = ''apply'' AND payload_digest = $2
                       AND "offset" IS NULL AND closed_at IS NOT NULL AND failure_job IS NULL' USING target, digest;
            PERFORM handstamp.repair_sequences();
        END IF;
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn)
        VALUES (target, 'apply', digest, event_key, payload, encoded, 0, -1, 'stored', '', statement_timestamp(),
                key_bytes, order_key, key_hash)
        ON CONFLICT DO NOTHING;
        IF FOUND THEN RETURN id; END IF;
        -- A collision may hold the id's digest.
        IF attempt > 2 THEN digest := sha256(digest); END IF;
    END LOOP;
    RAISE 'an insert into dead_letters wrote no row; remove any trigger, rule or unique index that was added to it';
END $function$;

-- A deploy must not run the job of a timer that was cancelled or replaced.
CREATE OR REPLACE FUNCTION handstamp.withdraw_timer_jobs(
    of_name text,
    of_consumer text,
    if_absent boolean,
    keeps_periods boolean
)
 RETURNS SETOF text
 LANGUAGE plpgsql
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
AS $function$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
    ids pg_catalog.int8[];
    keys pg_catalog.bytea[];
BEGIN
    IF NOT (has_table_privilege('handstamp.dead_letters'::regclass, 'UPDATE')
            AND has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE')) THEN RETURN; END IF;
    IF if_absent THEN
        -- As `supersede_parked`.
        UPDATE handstamp.dead_letters SET failed_build = NULL
        WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL AND (failed_build IS NOT NULL) IS TRUE;
    END IF;
    ids := ARRAY(SELECT id FROM handstamp.dead_letters
                 WHERE consumer = target AND timer_name = of_name AND closed_at IS NULL
                   AND ((replay_at IS NOT NULL OR failed_build IS NOT NULL) AND taken = 0 AND failure_job IS NULL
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
END $function$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (83, 'builds', 74);
