-- A job that a deploy may still release has not failed for good, so its application must not replace it.
CREATE OR REPLACE VIEW handstamp.unfinished_jobs WITH (security_invoker = true) AS
SELECT c.name AS consumer, j.id, j.key, j.state, j.attempts, j.last_error,
       j.is_unknown OR (c.id, j.event_key) IN (SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0 OR confirmed)
           OR c.name || ':' || j.id IN (SELECT idempotency_key FROM handstamp.leases WHERE open_calls > 0 OR confirmed)
           AS may_have_acted,
       j.run_at, j.payload, j.failure_job, j.row_number
FROM (
    SELECT consumer, event_key, message_key AS key, attempts + replays AS attempts, payload, failure_job, id AS row_number,
           CASE WHEN substr(headers, 1, 14) = decode('000000086576656e745f69640000', 'hex')
                 AND source = 'apply' AND (reason = 'stored' OR was_stored)
                THEN convert_from(substr(headers, 17, get_byte(headers, 14) * 256 + get_byte(headers, 15)), 'UTF8')
                     COLLATE "default" END AS id,
           CASE WHEN taken > 0 AND replay_at > statement_timestamp() THEN 'running'
                WHEN replay_at IS NULL AND replay_error = 'stopped by an operator' THEN 'stopped'
                WHEN failed_build IS NOT NULL AND failure_job IS NULL AND parked_at > now() - interval '168 hours' THEN 'retrying'
                WHEN replay_at IS NULL AND reason NOT IN ('blocked', 'early') THEN 'failed'
                WHEN attempts + replays > 0 THEN 'retrying' ELSE 'waiting' END AS state,
           nullif(coalesce(nullif(replay_error, 'stopped by an operator'), error), '') AS last_error,
           reason IN ('unknown', 'transaction_ended_by_handler') AS is_unknown,
           CASE WHEN taken = 0 THEN replay_at END AS run_at
    FROM handstamp.dead_letters WHERE closed_at IS NULL
    UNION ALL
    SELECT consumer, '', message_key, attempts, payload, NULL, NULL, event_id,
           CASE WHEN attempts > 0 THEN 'retrying' ELSE 'waiting' END, NULL, false, to_timestamp(due_ms / 1000.0)
    FROM handstamp.timers WHERE consumer <> 0 AND schedule IS NULL
) AS j JOIN handstamp.consumers c ON c.id = j.consumer
WHERE j.id IS NOT NULL;

CREATE OR REPLACE FUNCTION handstamp.find_jobs(of_consumer text, job_ids text[], digests bytea)
 RETURNS TABLE(place bigint, state text, row_id bigint, name text, payload bytea, job_key bytea, headers bytea, fingerprint bigint, canonical bigint)
 LANGUAGE plpgsql
 STABLE
 SET enable_seqscan TO 'off'
 SET jit TO 'off'
 SET plan_cache_mode TO 'force_generic_plan'
AS $function$
#variable_conflict use_column
DECLARE
    owner pg_catalog.int2;
    definition pg_catalog.text;
    by_id boolean;
    keys pg_catalog.bytea[];
    inbox_keys pg_catalog.bytea[];
    copy pg_catalog.record;
    is_called boolean;
BEGIN
    -- A role that may only insert leaves the comparison to the inbox.
    IF NOT has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT') THEN RETURN; END IF;
    SELECT c.id, c.key_definition INTO owner, definition FROM handstamp.consumers c WHERE c.name = of_consumer;
    by_id := handstamp.has_job_ids(owner, definition);
    -- Until a worker has declared the handler's options, the id also finds the rows that 0.1 stored under other digests.
    IF by_id OR definition LIKE '%header("event_id")%' AND definition NOT LIKE '(%'
                AND NOT EXISTS (SELECT FROM handstamp.job_options WHERE consumer = owner AND on_reuse IS NOT NULL) THEN
        keys := ARRAY(SELECT CASE WHEN length(key) > 65 THEN E'\\005'::bytea || sha256(key) ELSE key END
                      FROM unnest(job_ids) AS id, LATERAL (SELECT E'\\002'::bytea || convert_to(id, 'UTF8') AS key) AS k);
        inbox_keys := keys;
        IF starts_with(definition, 'uuid(') THEN
            inbox_keys := ARRAY(SELECT handstamp.job_inbox_key(definition, key) FROM unnest(keys) AS key);
        END IF;
    END IF;
    FOR copy IN
        SELECT j.place, d.* FROM unnest(keys, inbox_keys) WITH ORDINALITY AS j (key, inbox_key, place), LATERAL (
            SELECT * FROM handstamp.dead_letters
            WHERE consumer = owner AND event_key = ANY (ARRAY[j.key, j.inbox_key]) AND source = 'apply' AND length(event_key) > 0
              AND (reason = 'stored' OR was_stored AND reason <> 'collision') IS TRUE OFFSET 0) AS d
        UNION ALL
        SELECT j.place, d.* FROM generate_series(1, length(digests)::int8 / 32) AS j (place), LATERAL (
            SELECT * FROM handstamp.dead_letters
            WHERE consumer = owner AND source = 'apply' AND payload_digest = substr(digests, j.place::int4 * 32 - 31, 32)
              AND "offset" IS NULL OFFSET 0) AS d
        WHERE NOT by_id
    LOOP
        is_called := false;
        IF copy.replay_at IS NULL AND has_table_privilege('handstamp.leases'::regclass, 'SELECT') THEN
            is_called := EXISTS (SELECT FROM handstamp.leases
                                 WHERE consumer = owner AND event_key = copy.event_key AND (open_calls > 0 OR confirmed));
        END IF;
        state := CASE
            WHEN copy.failure_job IS NOT NULL AND copy.replay_at IS NULL THEN 'decided'
            WHEN copy.outcome <> 'dropped' THEN CASE WHEN is_called THEN 'waiting' END
            WHEN copy.replay_at IS NOT NULL THEN
                CASE WHEN copy.taken + copy.attempts = 0 AND copy.replay_at > clock_timestamp() THEN 'postponed' ELSE 'waiting' END
            WHEN is_called THEN 'decided'
            WHEN copy.outcome = 'dropped' THEN 'cancelled'
            WHEN copy.reason IN ('unknown', 'transaction_ended_by_handler') OR copy.replay_error = 'stopped by an operator' THEN 'decided'
            WHEN copy.failed_build IS NOT NULL AND copy.parked_at > now() - interval '168 hours' THEN 'waiting'
            WHEN copy.reason IN ('blocked', 'early') THEN 'waiting' ELSE 'failed' END;
        IF state = 'cancelled' AND has_table_privilege('handstamp.sweeps'::regclass, 'SELECT') THEN
            CONTINUE WHEN EXISTS (SELECT FROM handstamp.sweeps
                                  WHERE consumer = owner AND copy.closed_at < now() - make_interval(secs => window_seconds));
        END IF;
        CONTINUE WHEN state IS NULL;
        place := copy.place; row_id := copy.id; name := copy.timer_name;
        payload := copy.payload; job_key := copy.message_key; headers := copy.headers;
        RETURN NEXT;
    END LOOP;
    IF by_id IS NOT TRUE THEN RETURN; END IF;
    IF has_table_privilege('handstamp.timers'::regclass, 'SELECT') THEN
        RETURN QUERY SELECT j.place, 'timer', NULL::int8, t.name, t.payload, t.message_key, t.headers, NULL::int8, NULL::int8
        FROM unnest(job_ids) WITH ORDINALITY AS j (job_id, place), LATERAL (
            SELECT * FROM handstamp.timers
            WHERE substr(event_id, 1, 256) COLLATE "C" = substr(job_id, 1, 256) COLLATE "C" AND consumer <> 0 AND schedule IS NULL
              AND (consumer = owner AND event_id = job_id COLLATE "default") IS TRUE OFFSET 0) AS t;
    END IF;
    IF NOT has_table_privilege('handstamp.inbox'::regclass, 'SELECT') THEN RETURN; END IF;
    -- Citus cannot join a distributed inbox with other tables.
    IF definition LIKE '%, by day' THEN
        FOR copy IN SELECT key, fingerprint, canonical FROM handstamp.inbox_by_day WHERE consumer = owner AND key = ANY (inbox_keys) LOOP
            RETURN QUERY SELECT unnest(array_positions(inbox_keys, copy.key))::int8, 'applied', NULL::int8, NULL, NULL::bytea,
                                NULL::bytea, NULL::bytea, copy.fingerprint, copy.canonical;
        END LOOP;
    ELSE
        FOR copy IN SELECT key, fingerprint, canonical FROM handstamp.inbox WHERE consumer = owner AND key = ANY (inbox_keys) LOOP
            RETURN QUERY SELECT unnest(array_positions(inbox_keys, copy.key))::int8, 'applied', NULL::int8, NULL, NULL::bytea,
                                NULL::bytea, NULL::bytea, copy.fingerprint, copy.canonical;
        END LOOP;
    END IF;
END $function$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (89, 'releasable_jobs', 74);
