-- A job's header `tenant` selects its turn, if its handler has tenants.
ALTER TABLE handstamp.consumers ADD COLUMN has_tenants boolean NOT NULL DEFAULT false;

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
    has_tenants boolean;
    tenant pg_catalog.bytea;
    tenant_hash pg_catalog.int4;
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
    SELECT c.id, c.orders_jobs, c.has_tenants, c.key_definition INTO target, is_ordered, has_tenants, definition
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
    IF has_tenants THEN
        tenant := convert_to(nullif(headers ->> 'tenant', ''), 'UTF8');
        tenant_hash := ('x' || encode(sha256(tenant), 'hex'))::bit(32)::int4 & 2147483647;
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
                due_ms, target, 0, '', '', id, key_bytes, payload, encoded, coalesce(1 + coalesce(tenant_hash, key_hash) % 63, 0));
        RETURN id;
    END IF;

    IF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
        id_bytes := convert_to(id, 'UTF8');
    END IF;
    -- As `tenants::turn`.
    key_hash := coalesce(-2 - tenant_hash / 2, key_hash);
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
            IF NOT has_fresh_id AND NOT has_table_privilege('handstamp.dead_letters'::regclass, 'DELETE') THEN
                RAISE insufficient_privilege USING MESSAGE = format('a job with this id exists, and role %1$I may not compare them; '
                    'have the owner run GRANT EXECUTE ON PROCEDURE handstamp.submit_as_owner TO %1$I', current_user);
            END IF;
            -- A cached plan may date from an empty table, and EXECUTE keeps none.
            EXECUTE 'DELETE FROM handstamp.dead_letters WHERE consumer = $1 AND source = ''apply'' AND payload_digest = $2
                       AND "offset" IS NULL AND closed_at IS NOT NULL AND failure_job IS NULL' USING target, digest;
            PERFORM handstamp.repair_sequences();
        END IF;
        INSERT INTO handstamp.dead_letters
            (consumer, source, payload_digest, event_key, payload, headers, attempts, unit, reason, error, replay_at,
             message_key, order_key, turn, tenant)
        VALUES (target, 'apply', digest, event_key, payload, encoded, 0, -1, 'stored', '', statement_timestamp(),
                key_bytes, order_key, key_hash, tenant)
        ON CONFLICT DO NOTHING;
        IF FOUND THEN RETURN id; END IF;
        -- A collision may hold the id's digest.
        IF attempt > 2 THEN digest := sha256(digest); END IF;
    END LOOP;
    RAISE 'an insert into dead_letters wrote no row; remove any trigger, rule or unique index that was added to it';
END $function$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (88, 'tenant_jobs', 74);
