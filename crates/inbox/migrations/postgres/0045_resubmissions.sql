-- A cached plan may date from an empty table, so these functions force their indexes. A digest has 32 bytes.

-- Returns the rows of jobs that a new submission changes: closed ones, and those that no worker has and that are not due.
CREATE FUNCTION handstamp.find_inactive(of_consumer text, digests bytea)
RETURNS int8[] LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
BEGIN
    RETURN ARRAY(SELECT job.id FROM generate_series(1, length(digests), 32) AS start,
        LATERAL (SELECT id, closed_at, replay_at, taken FROM handstamp.dead_letters
                 WHERE consumer = target AND source = 'apply' AND payload_digest = substr(digests, start, 32)
                   AND "offset" IS NULL LIMIT 1) AS job
        WHERE job.closed_at IS NOT NULL OR job.replay_at IS NULL OR job.taken = 0 AND job.replay_at > clock_timestamp());
END $$;

-- Makes failed and postponed jobs due. Returns the ids of those that it leaves because they may have taken effect.
CREATE FUNCTION handstamp.resubmit_jobs(of_consumer text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    ids int8[] := handstamp.find_inactive(of_consumer, digests);
BEGIN
    IF ids = '{}' THEN RETURN; END IF;
    UPDATE handstamp.dead_letters
    SET replay_at = statement_timestamp(), taken = 0, replay_error = NULL,
        reason = CASE WHEN replay_at IS NULL THEN 'stored' ELSE reason END,
        attempts = CASE WHEN replay_at IS NULL THEN 0 ELSE attempts END,
        retrying_since = CASE WHEN replay_at IS NOT NULL THEN retrying_since END
    WHERE id = ANY (ids) AND (closed_at IS NULL AND (replay_at IS NULL OR taken = 0)
        AND reason NOT IN ('unknown', 'transaction_ended_by_handler', 'collision', 'early', 'blocked')) IS TRUE;
    RETURN QUERY SELECT id::text FROM handstamp.dead_letters WHERE id = ANY (ids)
        AND (closed_at IS NULL AND replay_at IS NULL AND reason IN ('unknown', 'transaction_ended_by_handler')) IS TRUE;
END $$;

-- Takes every lock that submitting these jobs needs, in one order for all transactions. The digests must be sorted.
-- An insert waits for the transaction that inserted its digest, even if that has deleted the row again. Unlike advisory
-- locks, such rows need no room in the server's lock table.
CREATE FUNCTION handstamp.reserve_jobs(of_consumer text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    ids int8[] := handstamp.find_inactive(of_consumer, digests);
BEGIN
    PERFORM FROM handstamp.dead_letters WHERE id = ANY (ids) ORDER BY id FOR UPDATE;
    WITH reserved AS (
        INSERT INTO handstamp.dead_letters (consumer, source, payload_digest, reason, error, attempts, headers, closed_at, erased_at)
        SELECT c.id, 'apply', substr(digests, start, 32), 'stored', '', 0, '', now(), now()
        FROM handstamp.consumers c, generate_series(1, length(digests), 32) AS start WHERE c.name = of_consumer ORDER BY start
        ON CONFLICT DO NOTHING RETURNING id
    )
    SELECT ids || array_agg(id) INTO ids FROM reserved;
    DELETE FROM handstamp.dead_letters WHERE id = ANY (ids) AND (closed_at IS NOT NULL) IS TRUE;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.find_inactive, handstamp.resubmit_jobs, handstamp.reserve_jobs TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (45, 'resubmissions');
