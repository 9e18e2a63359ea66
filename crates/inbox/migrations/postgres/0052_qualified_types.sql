-- Qualifies the types of variables in every routine that runs with the owner's privileges. Nothing else changes.
--
-- PL/pgSQL resolves those types once per session, and a caller could make it choose a temporary domain whose check runs the
-- caller's code. `SET search_path` would not prevent that, because `plpgsql_validator` compiles a routine without it.

CREATE OR REPLACE FUNCTION handstamp.drop_day(consumer int2, day date) RETURNS bool
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '200ms'
AS $$
DECLARE
    parent pg_catalog.text := handstamp.day_table(consumer);
    child pg_catalog.text := handstamp.day_table(consumer, day);
    empty pg_catalog.bool;
BEGIN
    EXECUTE format('LOCK TABLE handstamp.%I IN ACCESS EXCLUSIVE MODE', parent);
    EXECUTE format('LOCK TABLE handstamp.%I IN ACCESS EXCLUSIVE MODE', child);
    EXECUTE format('SELECT NOT EXISTS (SELECT FROM handstamp.%I)', child) INTO empty;
    IF empty THEN
        EXECUTE format('DROP TABLE handstamp.%I', child);
    END IF;
    RETURN empty;
END $$;

CREATE OR REPLACE FUNCTION handstamp.encode_headers(headers jsonb) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    entries pg_catalog.jsonb;
    entry pg_catalog.jsonb;
    parts pg_catalog.bytea[] := '{}';
BEGIN
    IF jsonb_typeof(headers) <> 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'headers must be a JSON object of strings, without `event_id`';
    END IF;
    -- For a few headers, this loop costs less than a query.
    entries := jsonb_path_query_array(headers, 'strict $.keyvalue()');
    FOR place IN 0 .. jsonb_array_length(entries) - 1 LOOP
        entry := entries -> place;
        IF jsonb_typeof(entry -> 'value') <> 'string' OR entry -> 'key' = '"event_id"' THEN
            RAISE invalid_parameter_value USING MESSAGE = format(
                'headers must be a JSON object of strings, without `event_id`: header %s is %s', entry -> 'key',
                CASE WHEN entry -> 'key' = '"event_id"' THEN 'reserved; pass `id` instead'
                     ELSE 'a JSON ' || jsonb_typeof(entry -> 'value') END);
        END IF;
        parts := array_append(parts, convert_to(entry ->> 'key', 'UTF8'));
        parts := array_append(parts, convert_to(entry ->> 'value', 'UTF8'));
    END LOOP;
    -- After 20 bytes, an array's binary form has each element's length and bytes.
    RETURN substr(array_send(parts), 21);
END $$;

CREATE OR REPLACE FUNCTION handstamp.find_open(of_consumer text, of_source text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
BEGIN
    RETURN QUERY SELECT ''::text FROM generate_series(1, length(digests), 32) AS start,
        LATERAL (SELECT closed_at FROM handstamp.dead_letters
                 WHERE consumer = target AND source = of_source AND payload_digest = substr(digests, start, 32)
                   AND "offset" IS NULL LIMIT 1) AS found_row
        HAVING 32 * count(*) FILTER (WHERE found_row.closed_at IS NULL) = length(digests);
END $$;

CREATE OR REPLACE FUNCTION handstamp.make_day(consumer int2, day date) RETURNS bool
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
AS $$
DECLARE
    parent pg_catalog.text := handstamp.day_table(consumer);
    child pg_catalog.text := handstamp.day_table(consumer, day);
BEGIN
    PERFORM FROM handstamp.consumers WHERE id = consumer FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'there is no consumer %', consumer;
    END IF;
    IF to_regclass('handstamp.' || parent) IS NULL THEN
        BEGIN
            EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day) PARTITION BY RANGE (key)', parent);
            EXECUTE format('ALTER TABLE handstamp.inbox_by_day ATTACH PARTITION handstamp.%I FOR VALUES IN (%s)',
                           parent, consumer);
        EXCEPTION WHEN duplicate_table THEN
            NULL;
        END;
    END IF;
    IF to_regclass('handstamp.' || child) IS NOT NULL THEN
        RETURN false;
    END IF;
    BEGIN
        EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day)', child);
    EXCEPTION WHEN duplicate_table THEN
        RETURN false;
    END;
    EXECUTE format('ALTER TABLE handstamp.%I ATTACH PARTITION handstamp.%I FOR VALUES FROM (%L) TO (%L)',
                   parent, child, handstamp.first_key(day), handstamp.first_key(day + 1));
    RETURN true;
END $$;

CREATE OR REPLACE FUNCTION handstamp.repair_sequences() RETURNS SETOF text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    lagging pg_catalog.record;
BEGIN
    IF NOT EXISTS (SELECT FROM handstamp.lagging_sequences()) THEN RETURN; END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('handstamp.repair_sequences', 0));
    FOR lagging IN SELECT * FROM handstamp.lagging_sequences() LOOP
        -- Inserts continue meanwhile. The margin keeps this from setting a sequence back.
        PERFORM setval('handstamp.' || lagging.of_table || '_id_seq',
                       greatest(lagging.highest, handstamp.last_id(lagging.of_table)) + 100000);
        RETURN NEXT lagging.of_table;
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION handstamp.replace_job(of_consumer text, job_key bytea, digest bytea, new_payload bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    owner pg_catalog.int2;
    inbox_key pg_catalog.bytea;
    ids pg_catalog.int8[];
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

CREATE OR REPLACE FUNCTION handstamp.resubmit_jobs(of_consumer text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target pg_catalog.int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
    ids pg_catalog.int8[];
    kept pg_catalog.int8[];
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
    in_doubt pg_catalog.text;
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

INSERT INTO handstamp.migrations (version, name) VALUES (52, 'qualified_types');
