-- Lets a role submit and publish without privileges on the tables, and with a binary key.
-- New functions have new names, because an overload could make a call with untyped arguments ambiguous. Replaced functions
-- keep their language, because a statement that is running has already chosen its interpreter.

CREATE OR REPLACE FUNCTION handstamp.encode_headers(headers jsonb) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    entries jsonb;
    entry jsonb;
    parts bytea[] := '{}';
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

CREATE FUNCTION handstamp.write_job(consumer text, payload bytea, id text, key_bytes bytea, headers jsonb, run_at timestamptz)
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
BEGIN
    IF payload IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job needs a payload of at most 1000000 bytes';
    ELSIF id = '' OR length(id_bytes) > 4096 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job''s id must have 1 to 4096 bytes; omit it to generate one';
    ELSIF length(payload) + coalesce(length(id_bytes), 36) + coalesce(length(key_bytes), 0) + length(encoded) > 1048000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'a job''s payload, id, key and headers must total at most 1048000 bytes';
    END IF;
    SELECT c.id, c.orders_jobs INTO target, is_ordered FROM handstamp.consumers c WHERE c.name = consumer_name;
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
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn)
        VALUES (target, 'apply', digest, event_key, payload, encoded, 0, -1, 'stored', '', statement_timestamp(),
                key_bytes, order_key, key_hash)
        ON CONFLICT DO NOTHING;
        IF FOUND THEN RETURN id; END IF;
        SELECT * INTO in_doubt FROM handstamp.resubmit_jobs(consumer_name, digest);
        IF FOUND THEN
            RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_needs_operator', MESSAGE = format(
                'a job was not submitted again, because its earlier run may have taken effect or an operator stopped it; '
                'replay or drop dead letter %s', in_doubt);
        END IF;
        IF EXISTS (SELECT FROM handstamp.find_open(consumer_name, 'apply', digest)) THEN RETURN id; END IF;
        -- A cached plan may date from an empty table, and EXECUTE keeps none.
        EXECUTE 'DELETE FROM handstamp.dead_letters WHERE consumer = $1 AND source = ''apply'' AND payload_digest = $2
                   AND "offset" IS NULL AND closed_at IS NOT NULL' USING target, digest;
        PERFORM handstamp.repair_sequences();
    END LOOP;
    RAISE 'an insert into dead_letters wrote no row; remove any trigger, rule or unique index that was added to it';
END $$;

CREATE FUNCTION handstamp.write_event(topic text, payload bytea, id text, key bytea, headers bytea, via text)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    is_repaired boolean;
BEGIN
    -- Kafka's default limit is just above these, and an event that it refuses blocks its key.
    IF topic IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event needs a topic, and a payload of at most 1000000 bytes';
    ELSIF coalesce(length(payload), 0) + coalesce(octet_length(id), 36) + coalesce(length(key), 0) + length(headers) > 1048000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event''s payload, id, key and headers must total at most 1048000 bytes';
    ELSIF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
    ELSIF id = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event''s id is empty; omit it to generate one';
    END IF;
    LOOP
        IF via IS NULL OR via = 'kafka' THEN
            -- As `NewEvent::shard`.
            INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
            VALUES (get_byte(sha256(convert_to(topic, 'UTF8') || E'\\000'::bytea || coalesce(key, convert_to(id, 'UTF8'))), 0) % 64,
                    0, id, topic, key, payload, headers)
            ON CONFLICT DO NOTHING;
        ELSIF via COLLATE "C" ~ '^[A-Za-z0-9_.-]{1,64}$' THEN
            INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
            VALUES (via, 0, id, topic, key, payload, headers)
            ON CONFLICT DO NOTHING;
        ELSE
            RAISE invalid_parameter_value USING MESSAGE = format(
                'invalid destination %L: use 1 to 64 ASCII letters, digits, `-`, `_` or `.`', via);
        END IF;
        IF FOUND THEN RETURN id; END IF;
        EXIT WHEN is_repaired;
        PERFORM handstamp.repair_sequences();
        is_repaired := true;
    END LOOP;
    RAISE 'an insert into the outbox wrote no row; remove any trigger, rule or unique index that was added to it';
END $$;

-- These two are procedures, so that a deploy script's GRANT EXECUTE ON ALL FUNCTIONS leaves them out. A restore without
-- privileges grants them to PUBLIC, so they refuse to run with that grant.
CREATE PROCEDURE handstamp.submit_as_owner(consumer text, payload bytea, INOUT id text, key bytea, headers jsonb,
                                           run_at timestamptz)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF has_function_privilege('public', 'handstamp.submit_as_owner'::regproc, 'EXECUTE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'revoke handstamp.submit_as_owner from PUBLIC, and grant it to a role';
    END IF;
    id := handstamp.write_job(consumer, payload, id, key, headers, run_at);
END $$;

CREATE PROCEDURE handstamp.publish_as_owner(topic text, payload bytea, INOUT id text, key bytea, headers bytea, via text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF has_function_privilege('public', 'handstamp.publish_as_owner'::regproc, 'EXECUTE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'revoke handstamp.publish_as_owner from PUBLIC, and grant it to a role';
    END IF;
    id := handstamp.write_event(topic, payload, id, key, headers, via);
END $$;

-- A role with privileges on the tables writes as itself, so triggers see its name and its search path.
CREATE FUNCTION handstamp.submit_bytes(consumer text, payload bytea, id text DEFAULT NULL, key bytea DEFAULT NULL,
                                       headers jsonb DEFAULT NULL, run_at timestamptz DEFAULT NULL)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF has_function_privilege('handstamp.submit_as_owner'::regproc, 'EXECUTE') AND NOT (
        has_table_privilege('handstamp.consumers'::regclass, 'SELECT')
        AND has_table_privilege('handstamp.leases'::regclass, 'SELECT')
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

CREATE FUNCTION handstamp.publish_encoded(topic text, payload bytea, id text, key bytea, headers bytea, via text)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF has_function_privilege('handstamp.publish_as_owner'::regproc, 'EXECUTE') AND NOT (
        has_table_privilege('handstamp.outbox'::regclass, 'INSERT')
        AND has_table_privilege('handstamp.sink_outbox'::regclass, 'INSERT'))
        AND NOT has_function_privilege('public', 'handstamp.publish_as_owner'::regproc, 'EXECUTE')
    THEN
        CALL handstamp.publish_as_owner(topic, payload, id, key, headers, via);
        RETURN id;
    END IF;
    RETURN handstamp.write_event(topic, payload, id, key, headers, via);
END $$;

-- The planner inlines this, so it encodes constant headers once per plan.
CREATE FUNCTION handstamp.publish_bytes(topic text, payload bytea, id text DEFAULT NULL, key bytea DEFAULT NULL,
                                        headers jsonb DEFAULT NULL, via text DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.publish_encoded(topic, payload, id, key, coalesce(handstamp.encode_headers(headers), ''), via)
$$;

CREATE OR REPLACE FUNCTION handstamp.submit(consumer text, payload bytea, id text DEFAULT NULL, key text DEFAULT NULL,
                                            headers jsonb DEFAULT NULL, run_at timestamptz DEFAULT NULL)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN handstamp.submit_bytes(consumer, payload, id, convert_to(key, 'UTF8'), headers, run_at);
END $$;

CREATE OR REPLACE FUNCTION handstamp.insert_event(topic text, payload bytea, id text, key text, headers bytea, via text)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN handstamp.publish_encoded(topic, payload, id, convert_to(key, 'UTF8'), headers, via);
END $$;

GRANT EXECUTE ON FUNCTION handstamp.write_job, handstamp.write_event, handstamp.submit_bytes, handstamp.publish_bytes,
    handstamp.publish_encoded TO PUBLIC;

-- Default privileges may have granted these to other roles too.
REVOKE ALL ON PROCEDURE handstamp.submit_as_owner, handstamp.publish_as_owner FROM PUBLIC;
DO $$
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT oid::regproc AS routine, grantee::regrole FROM pg_catalog.pg_proc, aclexplode(proacl)
        WHERE oid IN ('handstamp.submit_as_owner'::regproc, 'handstamp.publish_as_owner'::regproc) AND grantee <> proowner
    LOOP
        EXECUTE format('REVOKE ALL ON PROCEDURE %s FROM %s', granted.routine, granted.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (49, 'producers');
