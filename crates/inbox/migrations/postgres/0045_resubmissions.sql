-- A cached plan may date from an empty table, so these functions force their indexes. A digest has 32 bytes.

-- Makes failed and postponed jobs due. Returns the ids of those that it leaves, because they may have taken effect or an
-- operator has stopped them.
CREATE FUNCTION handstamp.resubmit_jobs(of_consumer text, digests bytea)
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
            OR (consumer, event_key) IN (SELECT consumer, event_key FROM handstamp.leases WHERE open_calls > 0))) IS TRUE);
    UPDATE handstamp.dead_letters
    SET replay_at = statement_timestamp(), reason = 'stored', attempts = 0, taken = 0, replay_error = NULL, retrying_since = NULL
    WHERE id = ANY (ids) AND (id <> ALL (kept) AND closed_at IS NULL AND (replay_at IS NULL OR taken + attempts = 0)
                              AND reason NOT IN ('collision', 'early', 'blocked')) IS TRUE;
    RETURN QUERY SELECT unnest(kept)::text;
END $$;

-- Locks digests in the given order, until the transaction ends. An insert waits for the transaction that inserted its digest,
-- even if that has deleted the row again. Unlike advisory locks, such rows need no room in the server's lock table.
CREATE FUNCTION handstamp.reserve_jobs(of_consumer text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    ids int8[];
BEGIN
    IF NOT has_table_privilege('handstamp.dead_letters', 'DELETE') THEN RETURN; END IF;
    WITH reserved AS (
        INSERT INTO handstamp.dead_letters (consumer, source, payload_digest, reason, error, attempts, headers, closed_at, erased_at)
        SELECT c.id, 'reserved', substr(digests, start, 32), 'stored', '', 0, '', now(), now()
        FROM handstamp.consumers c, generate_series(1, length(digests), 32) AS start WHERE c.name = of_consumer ORDER BY start
        ON CONFLICT DO NOTHING RETURNING id
    )
    SELECT array_agg(id) INTO ids FROM reserved;
    DELETE FROM handstamp.dead_letters WHERE id = ANY (ids);
END $$;

GRANT EXECUTE ON FUNCTION handstamp.resubmit_jobs, handstamp.reserve_jobs TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (45, 'resubmissions');
