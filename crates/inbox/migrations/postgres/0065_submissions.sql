-- A submission creates a job, repeats one exactly, or fails.

-- Returns whether an id identifies a consumer's jobs. Otherwise their contents do, and the inbox decides which apply.
-- That also holds until a worker has declared the handler's options.
CREATE FUNCTION handstamp.has_job_ids(owner int2, definition text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN definition LIKE '%header("event_id")%' AND definition NOT LIKE '(%'
        AND EXISTS (SELECT FROM handstamp.job_options WHERE consumer = owner AND on_reuse <> 'run');
END $$;

-- Returns what is stored under these jobs' ids or digests. The caller's snapshot covers the rows and the timers, and a job
-- that applies meanwhile stays visible in it.
CREATE FUNCTION handstamp.find_jobs(of_consumer text, job_ids text[], digests bytea)
RETURNS TABLE (place int8, state text, row_id int8, name text, payload bytea, job_key bytea, headers bytea,
               fingerprint int8, canonical int8)
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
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
END $$;

-- As `canonical::write`.
CREATE FUNCTION handstamp.canonical_json(document jsonb) RETURNS text LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    plain pg_catalog.text;
    digits pg_catalog.text;
BEGIN
    CASE jsonb_typeof(document)
    WHEN 'object' THEN
        RETURN (SELECT concat('{', string_agg(to_jsonb(key)::text || ':' || handstamp.canonical_json(value), ',' ORDER BY key COLLATE "C"), '}')
                FROM jsonb_each(document));
    WHEN 'array' THEN
        RETURN (SELECT concat('[', string_agg(handstamp.canonical_json(value), ',' ORDER BY place), ']')
                FROM jsonb_array_elements(document) WITH ORDINALITY AS element (value, place));
    WHEN 'number' THEN
        plain := trim_scale(abs(document::numeric))::text;
        digits := btrim(replace(plain, '.', ''), '0');
        IF abs(document::numeric) >= 1e21 OR starts_with(plain, '0.000000') THEN
            plain := rtrim(overlay(digits PLACING '.' FROM 2 FOR 0), '.')
                || CASE WHEN starts_with(plain, '0.') THEN 'e-' || (length(plain) - length(digits) - 1)
                        ELSE 'e+' || (length(split_part(plain, '.', 1)) - 1) END;
        END IF;
        RETURN CASE WHEN document::numeric < 0 THEN '-' || plain ELSE plain END;
    ELSE RETURN document::text;
    END CASE;
END $$;

-- As `fingerprint::hash`.
CREATE FUNCTION handstamp.short_hash(bytes bytea) RETURNS int8 LANGUAGE sql IMMUTABLE STRICT AS $$
    SELECT ('x' || encode(sha256(bytes), 'hex'))::bit(64)::int8
$$;

-- Hashes a payload in canonical form, without the members at the JSON pointers in the array `ignored`.
CREATE FUNCTION handstamp.payload_hash(payload bytea, ignored jsonb) RETURNS int8 LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE
    document pg_catalog.jsonb;
    pointer pg_catalog.text;
BEGIN
    document := convert_from(payload, 'UTF8')::jsonb;
    IF jsonb_typeof(document) NOT IN ('object', 'array') THEN RETURN handstamp.short_hash(payload); END IF;
    -- Removing an element moves the later ones.
    FOR pointer IN SELECT value FROM jsonb_array_elements_text(ignored) ORDER BY length(value) DESC, value DESC LOOP
        document := document #- ARRAY(SELECT replace(replace(token, '~1', '/'), '~0', '~')
                                      FROM unnest((string_to_array(pointer, '/'))[2:]) AS token);
    END LOOP;
    RETURN handstamp.short_hash(convert_to(handstamp.canonical_json(document), 'UTF8'));
EXCEPTION WHEN data_exception OR statement_too_complex THEN
    RETURN handstamp.short_hash(payload);
END $$;

-- As `Envelope::of`.
CREATE FUNCTION handstamp.job_envelope(job_key bytea, headers bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    parts pg_catalog.bytea[] := '{}';
    name_length pg_catalog.int4;
    size pg_catalog.int4;
BEGIN
    WHILE length(headers) > 0 LOOP
        name_length := ('x' || encode(substr(headers, 1, 4), 'hex'))::bit(32)::int4;
        size := name_length + 8 + greatest(('x' || encode(substr(headers, name_length + 5, 4), 'hex'))::bit(32)::int4, 0);
        IF encode(substr(headers, 5, name_length), 'escape') COLLATE "C" !~* (
            '^(event_id$|traceparent|tracestate|baggage|b3|x-b3-|uber-trace-id|uberctx-|x-amzn-trace-id|x-cloud-trace-context'
            '|x-datadog-|sentry-trace)')
        THEN
            parts := array_append(parts, substr(headers, 1, size));
        END IF;
        headers := substr(headers, size + 1);
    END LOOP;
    IF parts = '{}' AND job_key IS NULL THEN RETURN NULL; END IF;
    RETURN sha256(coalesce((SELECT string_agg(part, '' ORDER BY part) FROM unnest(parts) AS part), '')
                  || coalesce(E'\\377'::bytea || job_key, ''));
END $$;

-- As `jobs::comparison`. Returns whether the job is new, and raises an error unless it is otherwise a repeat.
CREATE FUNCTION handstamp.is_new_job(of_consumer text, job_id text, digest bytea, payload bytea, job_key bytea, headers bytea,
                                     is_due boolean)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    copy pg_catalog.record;
    options pg_catalog.record;
    envelope pg_catalog.bytea;
    contents pg_catalog.int8;
    plain pg_catalog.int8[];
    is_same boolean;
BEGIN
    SELECT * INTO copy FROM handstamp.find_jobs(of_consumer, ARRAY[job_id], digest) AS found_job
    WHERE EXISTS (SELECT FROM handstamp.consumers c JOIN handstamp.job_options o ON o.consumer = c.id
                  WHERE c.name = of_consumer AND o.on_reuse IS NOT NULL)
       OR found_job.payload IS NULL OR found_job.payload = is_new_job.payload
          AND handstamp.job_envelope(found_job.job_key, found_job.headers)
              IS NOT DISTINCT FROM handstamp.job_envelope(is_new_job.job_key, is_new_job.headers)
    ORDER BY array_position('{decided,applied,waiting,postponed,failed,timer,cancelled}', found_job.state),
             found_job.payload IS DISTINCT FROM is_new_job.payload LIMIT 1;
    IF NOT FOUND THEN RETURN true; END IF;
    IF copy.state = 'decided' THEN
        RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_needs_operator', MESSAGE = format(
            'a job was not submitted, because the job with its id may have taken effect, has a failure job, or was stopped; '
            'see row %s with `handstamp dlq show`, or use a new id', copy.row_id);
    ELSIF copy.state IN ('failed', 'cancelled') THEN
        RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_has_ended', MESSAGE = format(
            'a job was not submitted, because the job with its id has failed or was cancelled (row %s); '
            'use a new id, or run that again with `handstamp.retry_job` (`handstamp dlq replay` without `key = job_id`)', copy.row_id);
    END IF;
    SELECT o.on_reuse, coalesce(o.volatile, '[]')::jsonb AS volatile INTO options
    FROM handstamp.consumers c LEFT JOIN handstamp.job_options o ON o.consumer = c.id WHERE c.name = of_consumer;
    envelope := handstamp.job_envelope(job_key, headers);
    contents := handstamp.payload_hash(payload, options.volatile);
    IF copy.state = 'applied' THEN
        plain := ARRAY[handstamp.short_hash(payload), handstamp.payload_hash(payload, '[]'), contents];
        is_same := copy.fingerprint IS NULL OR copy.fingerprint = ANY (plain)
            OR CASE WHEN envelope IS NULL THEN copy.canonical = plain[2]
                    ELSE copy.fingerprint = handstamp.short_hash(int8send(contents) || envelope) END;
    ELSE
        is_same := copy.payload IS NULL OR contents = handstamp.payload_hash(copy.payload, options.volatile)
            AND envelope IS NOT DISTINCT FROM handstamp.job_envelope(copy.job_key, copy.headers);
    END IF;
    IF is_same IS NOT TRUE AND options.on_reuse = 'refuse' THEN
        RAISE unique_violation USING CONSTRAINT = 'job_id_reused', MESSAGE =
            'a job was not submitted, because the job with its id has another payload, job key or headers; use a new id';
    END IF;
    IF is_same AND is_due AND copy.state = 'postponed' THEN PERFORM handstamp.wake_job(copy.row_id); END IF;
    RETURN is_same IS TRUE AND copy.state = 'timer';
END $$;

-- Makes a postponed job due.
CREATE FUNCTION handstamp.wake_job(row_id int8) RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
    UPDATE handstamp.dead_letters SET replay_at = statement_timestamp()
    WHERE id = row_id AND (taken + attempts = 0 AND replay_at > clock_timestamp()) IS TRUE;
END $$;

-- Public: runs a job again that has failed or was cancelled. Returns whether it does.
CREATE FUNCTION handstamp.retry_job(consumer text, id text) RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off AS $$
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
        retrying_since = NULL, gained_order_key = gained_order_key OR closed_at IS NOT NULL, closed_at = NULL, outcome = NULL
    WHERE d.id = copy.row_id AND d.id = ANY (ids) AND copy.state IN ('failed', 'cancelled') AND erased_at IS NULL;
    RETURN FOUND;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.has_job_ids, handstamp.find_jobs, handstamp.canonical_json, handstamp.short_hash,
    handstamp.payload_hash, handstamp.job_envelope, handstamp.is_new_job, handstamp.wake_job, handstamp.retry_job TO PUBLIC;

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
AS $$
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
        order_key := substr(sha256(E'apply\\000'::bytea || key_bytes), 1, 16);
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
END $$;

CREATE OR REPLACE FUNCTION handstamp.submit_bytes(
    consumer text,
    payload bytea,
    id text DEFAULT NULL::text,
    key bytea DEFAULT NULL::bytea,
    headers jsonb DEFAULT NULL::jsonb,
    run_at timestamp with time zone DEFAULT NULL::timestamp with time zone
)
 RETURNS text
 LANGUAGE plpgsql
AS $$
BEGIN
    IF has_function_privilege('handstamp.submit_as_owner'::regproc, 'EXECUTE') AND NOT (
        has_table_privilege('handstamp.consumers'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.leases'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.inbox'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.timers'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.timers'::regclass, 'INSERT')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'INSERT')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'UPDATE')
        AND has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE'))
        AND NOT has_function_privilege('public', 'handstamp.submit_as_owner'::regproc, 'EXECUTE')
    THEN
        CALL handstamp.submit_as_owner(consumer, payload, id, key, headers, run_at);
        RETURN id;
    END IF;
    RETURN handstamp.write_job(consumer, payload, id, key, headers, run_at);
END $$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (65, 'submissions', 57);
