-- Returns the open row in which a webhook's event is kept, unless only an operator may close it.
CREATE FUNCTION handstamp.find_kept(owner int2, digest bytea) RETURNS int8
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN (SELECT id FROM handstamp.dead_letters
            WHERE consumer = owner AND source = 'apply' AND payload_digest = digest AND "offset" IS NULL
              AND (closed_at IS NULL AND reason <> 'transaction_ended_by_handler') IS TRUE);
END $$;

GRANT EXECUTE ON FUNCTION handstamp.find_kept TO PUBLIC;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (66, 'kept_webhooks', 57);
