-- A chain's later claims skip what its first claim has found out, and carry the transaction's settings.
CREATE FUNCTION handstamp.claim_next(
    owner int2, event_key bytea, raw_hash int8, canonical_hash int8, key_hash int4, order_keys bytea[], unit_lock int8,
    of_topic text, of_partition int4, place int8, tried int4,
    commit_mode text, statement_ms text, lock_ms text, idle_ms text, client_check_ms text
) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    is_new boolean;
BEGIN
    commit_mode := concat(
        set_config('synchronous_commit', commit_mode, true), set_config('statement_timeout', statement_ms, true),
        set_config('lock_timeout', '50', true), set_config('idle_in_transaction_session_timeout', idle_ms, true),
        set_config('client_connection_check_interval', client_check_ms, true));
    IF NOT pg_try_advisory_xact_lock_shared(unit_lock) THEN RETURN NULL; END IF;
    INSERT INTO handstamp.inbox (at, consumer, key, fingerprint, canonical, message_key)
    VALUES ((date_part('epoch', now()) - 1577836800)::int4, owner, event_key, raw_hash, canonical_hash, key_hash)
    ON CONFLICT DO NOTHING;
    is_new := FOUND;
    -- These come last, because the insert may have waited for a transaction that changed their answer.
    IF tried IS NULL THEN
        PERFORM WHERE NOT EXISTS (SELECT FROM handstamp.blocked WHERE consumer = owner AND order_key = ANY (order_keys))
            AND NOT EXISTS (SELECT FROM handstamp.dead_letters d
                            WHERE d.consumer = owner AND d.event_key = claim_next.event_key
                              AND (outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent')))
            AND (of_topic IS NULL OR (
                SELECT passed <= place AND NOT ahead @> place FROM handstamp.progress
                WHERE consumer = owner AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
                ORDER BY partition DESC LIMIT 1));
    ELSE
        PERFORM FROM handstamp.dead_letters
        WHERE id = place AND (closed_at IS NULL AND replays + overtaken = tried AND replay_at IS NOT NULL
                              AND (taken > 0 OR replay_at <= now())) IS TRUE;
    END IF;
    IF NOT FOUND THEN RETURN NULL; END IF;
    RETURN concat_ws(' ', is_new, pg_current_xact_id(), set_config('lock_timeout', lock_ms, true));
END $$;

-- It runs with its caller's privileges, and the owner's default privileges may exclude PUBLIC.
GRANT EXECUTE ON FUNCTION handstamp.claim_next TO PUBLIC;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (86, 'chains', 74);
