-- A cached plan may date from an empty table, so these lookups force their indexes.

-- Returns a row if each of the digests, which have 32 bytes, has an open row.
CREATE FUNCTION handstamp.find_open(of_consumer text, of_source text, digests bytea)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target int2 := (SELECT id FROM handstamp.consumers WHERE name = of_consumer);
BEGIN
    RETURN QUERY SELECT ''::text FROM generate_series(1, length(digests), 32) AS start,
        LATERAL (SELECT closed_at FROM handstamp.dead_letters
                 WHERE consumer = target AND source = of_source AND payload_digest = substr(digests, start, 32)
                   AND "offset" IS NULL LIMIT 1) AS found_row
        HAVING 32 * count(*) FILTER (WHERE found_row.closed_at IS NULL) = length(digests);
END $$;

-- Returns the event id of a named timer.
CREATE FUNCTION handstamp.find_timer(of_name text, of_consumer text, of_destination text, of_topic text)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target int2 := CASE WHEN of_consumer IS NULL THEN 0 ELSE (SELECT id FROM handstamp.consumers WHERE name = of_consumer) END;
BEGIN
    RETURN QUERY SELECT event_id FROM handstamp.timers
                 WHERE name = of_name AND consumer = target AND destination = of_destination AND topic = of_topic;
END $$;

-- Keeps operators from changing a dead letter until the transaction ends.
CREATE FUNCTION handstamp.lock_letter(letter int8)
RETURNS TABLE (is_open boolean, stored_key bytea) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT closed_at IS NULL, event_key FROM handstamp.dead_letters WHERE id = letter FOR SHARE;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.find_open, handstamp.find_timer, handstamp.lock_letter TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (41, 'lookups');
