-- A job's claim checks its lease, and the guard deletes a row that no other waits for.
DROP FUNCTION handstamp.claim_one;

CREATE FUNCTION handstamp.claim_one(
    of_name text, definition text, by_day boolean, event_key bytea, raw_hash int8, canonical_hash int8, key_hash int4,
    order_keys bytea[], unit_lock int8, of_topic text, of_cluster text, of_topic_id uuid, of_partition int4,
    of_incarnation int8, of_offset int8, acknowledged int8, relied int8multirange, lock_ms text,
    job int8 DEFAULT NULL, tried int4 DEFAULT NULL
) RETURNS text[] LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    owner pg_catalog.int2;
    is_new boolean;
    may_run pg_catalog.text[];
BEGIN
    -- As `units::try_lock`. Citus needs the general claim's checks.
    IF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL OR current_setting('handstamp.unit_was_busy', true) = 'on' THEN
        RETURN NULL;
    ELSIF NOT pg_try_advisory_xact_lock_shared(unit_lock) THEN
        lock_ms := set_config('handstamp.unit_was_busy', 'on', true);
        RETURN NULL;
    END IF;
    -- A duplicate is checked again, because it may have waited for a transaction that processed this offset.
    LOOP
        IF job IS NOT NULL THEN
            SELECT id INTO owner FROM handstamp.consumers WHERE name = of_name AND key_definition = definition;
        ELSE
            SELECT id INTO owner FROM handstamp.consumers c
            WHERE name = of_name AND key_definition = definition
              AND NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = id AND order_key = ANY (order_keys))
              AND NOT EXISTS (SELECT FROM handstamp.dead_letters d
                              WHERE d.consumer = c.id AND d.event_key = claim_one.event_key
                                AND (outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent')))
              AND (of_topic IS NULL OR (
                  SELECT cluster = of_cluster AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged
                         AND passed <= of_offset AND NOT ahead @> of_offset
                         AND (isempty(relied) OR ahead + int8multirange(int8range(NULL, next)) @> relied)
                  FROM handstamp.progress
                  WHERE consumer = id AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
                  ORDER BY partition DESC LIMIT 1));
        END IF;
        IF NOT FOUND THEN RETURN NULL; END IF;
        EXIT WHEN NOT is_new;
        IF by_day THEN
            INSERT INTO handstamp.inbox_by_day (at, consumer, key, fingerprint, canonical, message_key)
            VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
            ON CONFLICT DO NOTHING;
        ELSE
            INSERT INTO handstamp.inbox (at, consumer, key, fingerprint, canonical, message_key)
            VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
            ON CONFLICT DO NOTHING;
        END IF;
        is_new := FOUND;
        EXIT WHEN is_new OR of_topic IS NULL;
    END LOOP;
    -- The row may have changed while the insert waited.
    IF job IS NOT NULL THEN
        SELECT ARRAY[(closed_at IS NULL AND replays + overtaken = tried AND replay_at IS NOT NULL
                      AND (taken > 0 OR replay_at <= now()))::text]
        INTO may_run FROM handstamp.dead_letters WHERE id = job;
    END IF;
    RETURN ARRAY[owner::text, is_new::text, pg_current_xact_id()::text, current_setting('transaction_isolation'),
                 CASE WHEN lock_ms IS NULL THEN current_setting('lock_timeout') ELSE set_config('lock_timeout', lock_ms, true) END,
                 current_setting('deadlock_timeout')] || may_run;
END $$;

CREATE OR REPLACE FUNCTION handstamp.guard_rows(
    claim_xid xid8, letters int8[], outcomes text[], kept int8[], lease float8, stopped text
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid THEN
        RAISE 'the handler ended its inbox transaction' USING ERRCODE = 'HS001';
    END IF;
    IF cardinality(letters) = 1 AND cardinality(kept) = 0 THEN
        DELETE FROM handstamp.dead_letters
        WHERE id = letters[1] AND (reason = 'stored' AND order_key IS NULL AND closed_at IS NULL) IS TRUE;
    END IF;
    IF NOT (FOUND OR handstamp.close_held(letters, outcomes, kept, lease, stopped)) THEN
        RAISE 'a waiting message was closed during the inbox transaction' USING ERRCODE = 'HS004';
    END IF;
    stopped := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
END $$;

-- PostgreSQL plans a statement with these arrays each time that it runs.
CREATE FUNCTION handstamp.end_calls(effects bytea[], tokens int8[]) RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off AS $$
BEGIN
    FOR lease IN 1..cardinality(effects) LOOP
        DELETE FROM handstamp.leases WHERE effect = effects[lease] AND token = tokens[lease];
        IF NOT FOUND THEN RETURN false; END IF;
    END LOOP;
    RETURN true;
END $$;

-- These run with their caller's privileges, and the owner's default privileges may exclude PUBLIC.
GRANT EXECUTE ON FUNCTION handstamp.claim_one, handstamp.end_calls, handstamp.day_table, handstamp.days, handstamp.first_key
    TO PUBLIC;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (85, 'leased_rows', 74);
