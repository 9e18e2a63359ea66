-- Finds a job by its id, and records the job that follows its final failure.
ALTER TABLE handstamp.dead_letters ADD COLUMN failure_job text;

-- The second condition keeps other statements from using this index.
CREATE INDEX dead_letters_job ON handstamp.dead_letters (consumer, event_key) WHERE source = 'apply' AND length(event_key) > 0;

CREATE TABLE handstamp.failure_handlers (
    consumer int2 PRIMARY KEY,
    handler  int2 NOT NULL
);

-- A new column in `consumers` would have to wait for every running handler.
CREATE TABLE handstamp.job_options (
    consumer     int2 PRIMARY KEY,
    has_sequence boolean NOT NULL
);

-- A job's first header is its id.
CREATE VIEW handstamp.unfinished_jobs AS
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

-- Every role that parks or drops a job reads the new tables, which have only consumers' numbers.
GRANT SELECT ON handstamp.failure_handlers, handstamp.job_options TO PUBLIC;
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee,
               array_agg(c.relname::text) AS tables
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid IN ('handstamp.consumers'::regclass, 'handstamp.dead_letters'::regclass, 'handstamp.timers'::regclass)
          AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
        GROUP BY 1, 2
    LOOP
        IF 'consumers' = ANY (acl.tables) THEN
            EXECUTE format('GRANT %s ON handstamp.failure_handlers, handstamp.job_options TO %s', acl.privilege_type, acl.grantee);
        END IF;
        IF acl.privilege_type = 'SELECT' AND acl.tables @> ARRAY['dead_letters', 'timers'] THEN
            EXECUTE format('GRANT SELECT ON handstamp.unfinished_jobs TO %s', acl.grantee);
        END IF;
    END LOOP;
END $$;

-- A cached plan may date from an empty table, so the following functions force their indexes.

CREATE FUNCTION handstamp.job_inbox_key(definition text, job_key bytea) RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN definition LIKE 'uuid(%' AND translate(encode(substr(job_key, 2), 'escape'), '-', '') ~ '^[0-9a-fA-F]{32}$'
                THEN decode('01' || translate(encode(substr(job_key, 2), 'escape'), '-', ''), 'hex') ELSE job_key END
$$;

CREATE FUNCTION handstamp.job_rows(owner int8, job_key bytea, inbox_key bytea)
RETURNS SETOF handstamp.dead_letters LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT d.* FROM (SELECT job_key UNION SELECT inbox_key) AS keys (key), LATERAL (
        SELECT * FROM handstamp.dead_letters
        WHERE consumer = owner AND event_key = key AND source = 'apply' AND length(event_key) > 0
          AND (reason = 'stored' OR was_stored AND reason <> 'collision') IS TRUE OFFSET 0) AS d;
END $$;

CREATE FUNCTION handstamp.job_timers(owner int8, job_id text)
RETURNS SETOF handstamp.timers LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT * FROM handstamp.timers
                 WHERE substr(event_id, 1, 256) COLLATE "C" = substr(job_id, 1, 256) AND consumer <> 0 AND schedule IS NULL
                   AND (consumer = owner AND event_id = job_id) IS TRUE;
END $$;

CREATE FUNCTION handstamp.has_other_copies(owner int2, definition text, job_keys bytea[], digests bytea[])
RETURNS boolean LANGUAGE plpgsql STABLE SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF NOT has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT') THEN RETURN false; END IF;
    IF definition LIKE 'uuid(%' THEN
        job_keys := job_keys || ARRAY(SELECT handstamp.job_inbox_key(definition, key) FROM unnest(job_keys) AS key);
    END IF;
    PERFORM FROM handstamp.dead_letters
    WHERE consumer = owner AND event_key = ANY (job_keys) AND source = 'apply' AND length(event_key) > 0
      AND (failure_job IS NOT NULL OR payload_digest <> ALL (digests));
    RETURN FOUND;
END $$;

CREATE FUNCTION handstamp.has_other_copy(owner int2, definition text, job_key bytea, digest bytea)
RETURNS boolean LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
BEGIN
    IF starts_with(definition, 'uuid(') OR NOT has_table_privilege('handstamp.dead_letters'::regclass, 'SELECT') THEN
        RETURN handstamp.has_other_copies(owner, definition, ARRAY[job_key], ARRAY[digest]);
    END IF;
    PERFORM FROM handstamp.dead_letters
    WHERE consumer = owner AND event_key = job_key AND source = 'apply' AND length(event_key) > 0
      AND (failure_job IS NOT NULL OR payload_digest <> digest);
    RETURN FOUND;
END $$;

CREATE FUNCTION handstamp.replace_job(of_consumer text, job_key bytea, digest bytea, new_payload bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    owner int2;
    inbox_key bytea;
    ids int8[];
    is_called boolean := false;
    -- A role that may only insert adds a second row instead.
    may_write boolean := has_table_privilege('handstamp.dead_letters', 'UPDATE')
        AND has_table_privilege('handstamp.dead_letters', 'DELETE') AND has_table_privilege('handstamp.leases', 'SELECT');
BEGIN
    SELECT id, handstamp.job_inbox_key(key_definition, job_key) INTO owner, inbox_key FROM handstamp.consumers
    WHERE name = of_consumer AND key_definition LIKE '%header("event_id")%' AND key_definition NOT LIKE '(%';
    -- A lock on a job that may still run would block its worker until the application commits.
    ids := ARRAY(SELECT id FROM handstamp.job_rows(owner, job_key, inbox_key)
                 WHERE failure_job IS NOT NULL OR replay_at IS NULL AND (closed_at IS NOT NULL OR reason <> 'early'));
    IF ids = '{}' THEN RETURN; END IF;
    IF may_write THEN
        PERFORM FROM handstamp.dead_letters WHERE id = ANY (ids) ORDER BY id FOR UPDATE;
        is_called := EXISTS (SELECT FROM handstamp.leases WHERE consumer = owner AND event_key = inbox_key AND open_calls > 0);
    END IF;
    RETURN QUERY SELECT id::text FROM handstamp.job_rows(owner, job_key, inbox_key)
                 WHERE failure_job IS NOT NULL OR closed_at IS NULL AND replay_at IS NULL AND payload_digest <> digest AND (
                     is_called OR reason IN ('unknown', 'transaction_ended_by_handler') OR replay_error = 'stopped by an operator');
    IF FOUND OR NOT may_write THEN RETURN; END IF;
    DELETE FROM handstamp.dead_letters WHERE id = ANY (ids) AND (outcome = 'dropped') IS TRUE;
    UPDATE handstamp.dead_letters SET payload = new_payload, payload_digest = digest
    WHERE id = (SELECT min(id) FROM handstamp.job_rows(owner, job_key, inbox_key)
                WHERE id = ANY (ids) AND closed_at IS NULL AND replay_at IS NULL AND reason NOT IN ('early', 'blocked'))
      AND NOT EXISTS (SELECT FROM handstamp.dead_letters
                      WHERE consumer = owner AND source = 'apply' AND payload_digest = digest AND "offset" IS NULL);
END $$;

CREATE FUNCTION handstamp.close_job(owner int8, job_key bytea, inbox_key bytea, job_id text, spared int8, accepts_doubt boolean)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    ids int8[];
    timer_ids text[];
    locked int8[] := '{}';
    locked_timers text[] := '{}';
BEGIN
    -- The job may move between the tables while this waits for a lock.
    LOOP
        SELECT ARRAY(SELECT id FROM handstamp.job_rows(owner, job_key, inbox_key) WHERE closed_at IS NULL AND id <> spared),
               ARRAY(SELECT id FROM handstamp.job_timers(owner, job_id)) INTO ids, timer_ids;
        EXIT WHEN ids <@ locked AND timer_ids <@ locked_timers;
        PERFORM FROM handstamp.timers WHERE id = ANY (timer_ids) ORDER BY id FOR UPDATE;
        PERFORM FROM handstamp.dead_letters WHERE id = ANY (ids) ORDER BY id FOR UPDATE;
        locked := ids;
        locked_timers := timer_ids;
    END LOOP;
    -- No call can begin now. An older snapshot would miss the call of a job that a worker had already leased.
    IF EXISTS (SELECT FROM handstamp.leases WHERE consumer = owner AND event_key = inbox_key AND (open_calls > 0 OR confirmed)
                 AND (NOT accepts_doubt OR locked_until > clock_timestamp()))
       OR NOT accepts_doubt AND EXISTS (
           SELECT FROM handstamp.job_rows(owner, job_key, inbox_key)
           WHERE failure_job IS NOT NULL OR reason IN ('unknown', 'transaction_ended_by_handler')
              OR closed_at IS NULL AND taken > 0 AND current_setting('transaction_isolation') <> 'read committed')
    THEN
        RETURN;
    END IF;
    RETURN QUERY UPDATE handstamp.dead_letters SET closed_at = now(), outcome = 'dropped', replay_at = NULL
                 WHERE id = ANY (ids) RETURNING id::text;
    RETURN QUERY WITH deleted AS (DELETE FROM handstamp.timers WHERE id = ANY (timer_ids) RETURNING *)
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, message_key, attempts, reason, error, closed_at, outcome)
        SELECT consumer, 'apply', sha256(uuid_send(gen_random_uuid())), inbox_key, payload,
               int4send(8) || 'event_id'::bytea || int4send(length(id_bytes)) || id_bytes || headers,
               message_key, attempts, 'stored', '', now(), 'dropped'
        FROM deleted, convert_to(job_id, 'UTF8') AS id_bytes RETURNING id::text;
    -- As `drop_rows`: the next job of the key needs a new due time for a scan to find it soon.
    ids := ARRAY(SELECT (SELECT id FROM handstamp.dead_letters
                         WHERE consumer = d.consumer AND order_key BETWEEN d.order_key AND d.order_key AND closed_at IS NULL
                         ORDER BY order_key, id LIMIT 1)
                 FROM handstamp.dead_letters d WHERE id = ANY (ids));
    UPDATE handstamp.dead_letters SET replay_at = statement_timestamp()
    WHERE id = ANY (ARRAY(SELECT id FROM handstamp.dead_letters WHERE id = ANY (ids) AND (replay_at <= now() AND taken = 0) IS TRUE
                          FOR UPDATE SKIP LOCKED));
END $$;

CREATE FUNCTION handstamp.late_copies(letters int8[]) RETURNS SETOF int8
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    pair record;
BEGIN
    FOR pair IN
        SELECT d.id, other.id AS other_id
        FROM (SELECT id, consumer, event_key,
                     handstamp.job_inbox_key((SELECT key_definition FROM handstamp.consumers WHERE id = consumer), event_key) AS inbox_key
              FROM handstamp.dead_letters
              WHERE id = ANY (letters) AND (source = 'apply' AND failure_job IS NULL) IS TRUE OFFSET 0) AS d,
             LATERAL (SELECT id FROM handstamp.dead_letters
                      WHERE consumer = d.consumer AND event_key = ANY (ARRAY[d.event_key, d.inbox_key])
                        AND source = 'apply' AND length(event_key) > 0 OFFSET 0) AS other
        WHERE other.id <> d.id ORDER BY other.id
    LOOP
        -- A transaction that gives up on the other row either precedes this lock, or sees this copy and closes it.
        IF (SELECT failure_job IS NOT NULL FROM handstamp.dead_letters WHERE id = pair.other_id FOR SHARE) THEN
            RETURN NEXT pair.id;
        END IF;
    END LOOP;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.job_inbox_key, handstamp.job_rows, handstamp.job_timers, handstamp.has_other_copies,
    handstamp.has_other_copy, handstamp.replace_job, handstamp.close_job, handstamp.late_copies TO PUBLIC;

CREATE OR REPLACE FUNCTION handstamp.resubmit_jobs(of_consumer text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
    ids int8[];
    kept int8[];
BEGIN
    ids := ARRAY(SELECT id FROM generate_series(1, length(digests), 32) AS start,
        LATERAL (SELECT id, closed_at, replay_at, taken, attempts FROM handstamp.dead_letters
                 WHERE consumer = target AND source = 'apply' AND payload_digest = substr(digests, start, 32)
                   AND "offset" IS NULL LIMIT 1) AS job
        WHERE closed_at IS NULL AND (replay_at IS NULL OR taken + attempts = 0 AND replay_at > clock_timestamp()));
    IF ids = '{}' THEN RETURN; END IF;
    PERFORM FROM handstamp.dead_letters WHERE id = ANY (ids) ORDER BY id FOR UPDATE;
    kept := ARRAY(SELECT id FROM handstamp.dead_letters WHERE id = ANY (ids) AND (closed_at IS NULL AND replay_at IS NULL AND (
            reason IN ('unknown', 'transaction_ended_by_handler') OR replay_error IS NOT DISTINCT FROM 'stopped by an operator'
            OR failure_job IS NOT NULL
            OR (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0))) IS TRUE);
    UPDATE handstamp.dead_letters
    SET replay_at = statement_timestamp(), reason = 'stored', attempts = 0, taken = 0, replay_error = NULL, retrying_since = NULL
    WHERE id = ANY (ids) AND (id <> ALL (kept) AND closed_at IS NULL AND (replay_at IS NULL OR taken + attempts = 0)
                              AND reason NOT IN ('collision', 'early', 'blocked')) IS TRUE;
    RETURN QUERY SELECT unnest(kept)::text;
END $$;

CREATE OR REPLACE FUNCTION handstamp.write_job(consumer text, payload bytea, id text, key_bytes bytea, headers jsonb, run_at timestamptz)
RETURNS text LANGUAGE plpgsql AS $$
#variable_conflict use_variable
DECLARE
    -- One argument's collation applies to all. The lookups need the default one to match exactly and to use indexes.
    consumer_name text COLLATE "default" := consumer;
    id_bytes bytea := convert_to(id, 'UTF8');
    encoded bytea := coalesce(handstamp.encode_headers(headers), '');
    target int2;
    is_ordered boolean;
    order_key bytea;
    key_hash int4;
    event_key bytea;
    digest bytea;
    due_ms int8;
    clock_us int8;
    in_doubt text;
    definition text;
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
    encoded := int4send(8) || 'event_id'::bytea || int4send(length(id_bytes)) || id_bytes || encoded;

    -- As `insert_one`. Each attempt can meet another submission of the job, which finishes before the next check.
    FOR attempt IN 1 .. 20 LOOP
        IF NOT has_fresh_id AND handstamp.has_other_copy(target, definition, event_key, digest) THEN
            SELECT * INTO in_doubt FROM handstamp.replace_job(consumer_name, event_key, digest, payload);
        END IF;
        IF in_doubt IS NULL THEN
            INSERT INTO handstamp.dead_letters
                (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
                 message_key, order_key, turn)
            VALUES (target, 'apply', digest, event_key, payload, encoded, 0, -1, 'stored', '', statement_timestamp(),
                    key_bytes, order_key, key_hash)
            ON CONFLICT DO NOTHING;
            IF FOUND THEN RETURN id; END IF;
            SELECT * INTO in_doubt FROM handstamp.resubmit_jobs(consumer_name, digest);
        END IF;
        IF in_doubt IS NOT NULL THEN
            RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_needs_operator', MESSAGE = format(
                'a job was not submitted again, because its earlier run may have taken effect or an operator stopped it; '
                'replay or drop dead letter %s. If its failure job was submitted, use a new id', in_doubt);
        END IF;
        IF EXISTS (SELECT FROM handstamp.find_open(consumer_name, 'apply', digest)) THEN RETURN id; END IF;
        -- A cached plan may date from an empty table, and EXECUTE keeps none.
        EXECUTE 'DELETE FROM handstamp.dead_letters WHERE consumer = $1 AND source = ''apply'' AND payload_digest = $2
                   AND "offset" IS NULL AND closed_at IS NOT NULL AND failure_job IS NULL' USING target, digest;
        PERFORM handstamp.repair_sequences();
    END LOOP;
    RAISE 'an insert into dead_letters wrote no row; remove any trigger, rule or unique index that was added to it';
END $$;

-- A worker that has lost its lease must neither call nor apply a job that another has given up.
CREATE OR REPLACE FUNCTION handstamp.lock_letter(letter int8)
RETURNS TABLE (is_open boolean, stored_key bytea) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT closed_at IS NULL AND (failure_job IS NULL OR replay_at IS NOT NULL), event_key
                 FROM handstamp.dead_letters WHERE id = letter FOR SHARE;
END $$;

CREATE OR REPLACE FUNCTION handstamp.close_held(letters int8[], outcomes text[], kept int8[], lease float8, stopped text) RETURNS boolean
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
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (50, 'job_ids');
