-- `submit` and `publish` write the same rows as `Outbox` does in Rust, with the caller's privileges. Their signatures are
-- public. PL/pgSQL prepares each expression that it reaches once per transaction, so rare cases have their own branches.

-- Returns a version 7 UUID. PostgreSQL has its own only from version 18.
CREATE FUNCTION handstamp.uuid_at(unix_ms int8) RETURNS text LANGUAGE sql AS $$
    SELECT overlay(lpad(to_hex(unix_ms), 12, '0') PLACING '-' FROM 9 FOR 0) || '-7' || substr(gen_random_uuid()::text, 16)
$$;

-- It is immutable because a database's encoding cannot change.
CREATE FUNCTION handstamp.encode_headers(headers jsonb) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    name text;
    encoded bytea := '';
BEGIN
    -- For a few headers, this loop costs less than a query.
    WHILE headers <> '{}' LOOP
        name := jsonb_path_query_first(
            headers, 'strict $.keyvalue() ? (@.value.type() == "string" && @.key != "event_id").key', silent => true) ->> 0;
        IF name IS NULL THEN
            RAISE invalid_parameter_value USING MESSAGE = 'headers must be a JSON object of strings, without `event_id`';
        END IF;
        -- After 20 bytes, an array's binary form has each element's length and bytes.
        encoded := encoded || substr(array_send(ARRAY[convert_to(name, 'UTF8'), convert_to(headers ->> name, 'UTF8')]), 21);
        headers := headers - name;
    END LOOP;
    RETURN encoded;
END $$;

CREATE FUNCTION handstamp.submit(consumer text, payload bytea, id text DEFAULT NULL, key text DEFAULT NULL,
                                 headers jsonb DEFAULT NULL, run_at timestamptz DEFAULT NULL)
RETURNS text LANGUAGE plpgsql AS $$
#variable_conflict use_variable
DECLARE
    -- One argument's collation applies to all. The lookups need the default one to match exactly and to use indexes.
    consumer_name text COLLATE "default" := consumer;
    key_bytes bytea := convert_to(key, 'UTF8');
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
            RAISE object_not_in_prerequisite_state USING MESSAGE = format(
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

CREATE FUNCTION handstamp.insert_event(topic text, payload bytea, id text, key text, headers bytea, via text)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    is_repaired boolean;
BEGIN
    -- Kafka's default limit is just above this, and an event that it refuses blocks its key.
    IF topic IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event needs a topic, and a payload of at most 1000000 bytes';
    ELSIF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
    ELSIF id = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event''s id is empty; omit it to generate one';
    END IF;
    LOOP
        IF via IS NULL OR via = 'kafka' THEN
            -- As `NewEvent::shard`.
            INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
            VALUES (get_byte(sha256(convert_to(topic, 'UTF8') || E'\\000'::bytea || convert_to(coalesce(key, id), 'UTF8')), 0) % 64,
                    0, id, topic, convert_to(key, 'UTF8'), payload, headers)
            ON CONFLICT DO NOTHING;
        ELSIF via COLLATE "C" ~ '^[A-Za-z0-9_.-]{1,64}$' THEN
            INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
            VALUES (via, 0, id, topic, convert_to(key, 'UTF8'), payload, headers)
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

-- The planner inlines this, so it encodes constant headers once per plan.
CREATE FUNCTION handstamp.publish(topic text, payload bytea, id text DEFAULT NULL, key text DEFAULT NULL,
                                  headers jsonb DEFAULT NULL, via text DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.insert_event(topic, payload, id, key, coalesce(handstamp.encode_headers(headers), ''), via)
$$;

-- It inlines these too. A literal or parameter without a type selects `text`, so its bytes are kept.
CREATE FUNCTION handstamp.submit(consumer text, payload text, id text DEFAULT NULL, key text DEFAULT NULL,
                                 headers jsonb DEFAULT NULL, run_at timestamptz DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.submit(consumer, convert_to(payload, 'UTF8'), id, key, headers, run_at)
$$;

CREATE FUNCTION handstamp.submit(consumer text, payload json, id text DEFAULT NULL, key text DEFAULT NULL,
                                 headers jsonb DEFAULT NULL, run_at timestamptz DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.submit(consumer, convert_to(payload::text, 'UTF8'), id, key, headers, run_at)
$$;

CREATE FUNCTION handstamp.submit(consumer text, payload jsonb, id text DEFAULT NULL, key text DEFAULT NULL,
                                 headers jsonb DEFAULT NULL, run_at timestamptz DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.submit(consumer, convert_to(payload::text, 'UTF8'), id, key, headers, run_at)
$$;

CREATE FUNCTION handstamp.publish(topic text, payload text, id text DEFAULT NULL, key text DEFAULT NULL,
                                  headers jsonb DEFAULT NULL, via text DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.publish(topic, convert_to(payload, 'UTF8'), id, key, headers, via)
$$;

CREATE FUNCTION handstamp.publish(topic text, payload json, id text DEFAULT NULL, key text DEFAULT NULL,
                                  headers jsonb DEFAULT NULL, via text DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.publish(topic, convert_to(payload::text, 'UTF8'), id, key, headers, via)
$$;

CREATE FUNCTION handstamp.publish(topic text, payload jsonb, id text DEFAULT NULL, key text DEFAULT NULL,
                                  headers jsonb DEFAULT NULL, via text DEFAULT NULL)
RETURNS text LANGUAGE sql AS $$
    SELECT handstamp.publish(topic, convert_to(payload::text, 'UTF8'), id, key, headers, via)
$$;

GRANT EXECUTE ON FUNCTION handstamp.uuid_at, handstamp.encode_headers, handstamp.insert_event,
    handstamp.submit(text, bytea, text, text, jsonb, timestamptz), handstamp.publish(text, bytea, text, text, jsonb, text),
    handstamp.submit(text, text, text, text, jsonb, timestamptz), handstamp.publish(text, text, text, text, jsonb, text),
    handstamp.submit(text, json, text, text, jsonb, timestamptz), handstamp.publish(text, json, text, text, jsonb, text),
    handstamp.submit(text, jsonb, text, text, jsonb, timestamptz), handstamp.publish(text, jsonb, text, text, jsonb, text)
    TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (48, 'plain_sql');
