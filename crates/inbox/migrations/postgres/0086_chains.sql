-- A chain's later claims skip what its first claim has found out, and carry the transaction's settings. Every claim checks
-- its message after the insert.
DROP FUNCTION handstamp.claim_one;

CREATE FUNCTION handstamp.claim_one(
    of_name text, definition text, by_day boolean, event_key bytea, raw_hash int8, canonical_hash int8, key_hash int4,
    order_keys bytea[], unit_lock int8, of_topic text, of_cluster text, of_topic_id uuid, of_partition int4,
    of_incarnation int8, of_offset int8, acknowledged int8, relied int8multirange, lock_ms text,
    job int8 DEFAULT NULL, tried int4 DEFAULT NULL, owner int2 DEFAULT NULL, settings text[] DEFAULT NULL
) RETURNS text[] LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    is_new boolean;
    unused pg_catalog.text;
BEGIN
    IF owner IS NOT NULL THEN
        unused := concat(
            set_config('synchronous_commit', settings[1], true), set_config('statement_timeout', settings[2], true),
            set_config('lock_timeout', settings[3], true), set_config('idle_in_transaction_session_timeout', settings[4], true),
            set_config('client_connection_check_interval', settings[5], true));
    -- Citus needs the general claim's checks.
    ELSIF to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL OR current_setting('handstamp.unit_was_busy', true) = 'on' THEN
        RETURN NULL;
    ELSE
        SELECT id INTO owner FROM handstamp.consumers
        WHERE name = of_name AND key_definition = definition AND (of_topic IS NULL OR (
            SELECT cluster = of_cluster AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged
                   AND passed <= of_offset AND NOT ahead @> of_offset
                   AND (isempty(relied) OR ahead + int8multirange(int8range(NULL, next)) @> relied)
            FROM handstamp.progress
            WHERE consumer = id AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
            ORDER BY partition DESC LIMIT 1));
        IF NOT FOUND THEN RETURN NULL; END IF;
    END IF;
    -- As `units::try_lock`.
    IF NOT pg_try_advisory_xact_lock_shared(unit_lock) THEN
        unused := set_config('handstamp.unit_was_busy', 'on', true);
        RETURN NULL;
    ELSIF by_day THEN
        INSERT INTO handstamp.inbox_by_day (at, consumer, key, fingerprint, canonical, message_key)
        VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
        ON CONFLICT DO NOTHING;
    ELSE
        INSERT INTO handstamp.inbox (at, consumer, key, fingerprint, canonical, message_key)
        VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
        ON CONFLICT DO NOTHING;
    END IF;
    is_new := FOUND;
    -- These come last, because the insert may have waited for a transaction that changed their answer. A move of the keys
    -- changes the definition, and then waits only for the transactions that have inserted.
    IF job IS NULL THEN
        PERFORM FROM handstamp.consumers WHERE id = owner AND key_definition = definition
            AND NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = owner AND order_key = ANY (order_keys))
            AND NOT EXISTS (SELECT FROM handstamp.dead_letters d
                            WHERE d.consumer = owner AND d.event_key = claim_one.event_key
                              AND (outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent')))
            AND (of_topic IS NULL OR (
                SELECT passed <= of_offset AND NOT ahead @> of_offset FROM handstamp.progress
                WHERE consumer = owner AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
                ORDER BY partition DESC LIMIT 1));
    ELSE
        PERFORM FROM handstamp.dead_letters
        WHERE id = job AND (closed_at IS NULL AND replays + overtaken = tried AND replay_at IS NOT NULL
                            AND (taken > 0 OR replay_at <= now())) IS TRUE
          AND (SELECT key_definition FROM handstamp.consumers WHERE id = owner) = definition;
    END IF;
    IF FOUND THEN
        RETURN ARRAY[owner::text, is_new::text, pg_current_xact_id()::text, current_setting('transaction_isolation'),
                     CASE WHEN lock_ms IS NULL THEN current_setting('lock_timeout') ELSE set_config('lock_timeout', lock_ms, true) END,
                     current_setting('deadlock_timeout')];
    ELSIF is_new AND by_day THEN
        DELETE FROM handstamp.inbox_by_day WHERE consumer = owner AND key = event_key;
    ELSIF is_new THEN
        DELETE FROM handstamp.inbox WHERE consumer = owner AND key = event_key;
    END IF;
    RETURN NULL;
END $$;

-- It runs with its caller's privileges, and the owner's default privileges may exclude PUBLIC.
GRANT EXECUTE ON FUNCTION handstamp.claim_one TO PUBLIC;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (86, 'chains', 74);
