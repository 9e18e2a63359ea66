-- Lets an operator erase one caller's replies.
ALTER TABLE handstamp.results ADD COLUMN caller bytea;
COMMENT ON COLUMN handstamp.results.caller IS 'For the reply to a request, the first 16 bytes of the SHA-256 of its caller''s id.';
CREATE INDEX results_caller ON handstamp.results (consumer, caller, at);

-- Returns a row if no worker of a consumer has reported in the last `seconds`. It runs in the application's transaction, so it
-- reads nothing that could fail it.
CREATE FUNCTION handstamp.lacks_worker(of_consumer text, seconds int8) RETURNS SETOF text LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'serializable' AND has_table_privilege('handstamp.heartbeats', 'SELECT') THEN
        RETURN QUERY SELECT ''::text WHERE NOT EXISTS (
            SELECT FROM handstamp.heartbeats
            WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = of_consumer)
              AND seen_at > extract(epoch FROM now()) - seconds AND status NOT LIKE '%"direct":true%' AND status NOT LIKE '%"exited":true%');
    END IF;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.lacks_worker TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (42, 'callers');
