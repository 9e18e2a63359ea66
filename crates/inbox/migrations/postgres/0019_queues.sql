-- The queues that each consumer reads. Times are seconds since 2020-01-01, like those of keys.
-- Every message sent before caught_up_at is acknowledged. warnings is a JSON array of strings.
CREATE TABLE handstamp.queues (
    consumer       int2 NOT NULL,
    source         text NOT NULL,
    added_at       int4 NOT NULL,
    seen_at        int4 NOT NULL,
    caught_up_at   int4,
    window_seconds int8,
    warnings       text NOT NULL,
    PRIMARY KEY (consumer, source)
);

-- How often a process ended while it handled a queue's message. A running call counts until it returns.
CREATE TABLE handstamp.crashes (
    consumer  int2 NOT NULL,
    message   int8 NOT NULL,
    crashes   int4 NOT NULL,
    marked_at timestamptz NOT NULL,
    PRIMARY KEY (consumer, message)
);

-- The id that a queue broker gave the message.
ALTER TABLE handstamp.dead_letters ADD COLUMN message_id bytea;

-- Finds the first open row of an order key without reading the others.
CREATE INDEX dead_letters_head ON handstamp.dead_letters (consumer, order_key, id)
    WHERE order_key IS NOT NULL AND closed_at IS NULL;
DROP INDEX handstamp.dead_letters_order;

-- Deletes a processed stored message, unless its order key is blocked. A plan that was cached while the table was empty
-- would scan the whole backlog.
CREATE FUNCTION handstamp.delete_stored(message int8) RETURNS boolean
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    DELETE FROM handstamp.dead_letters d
    WHERE id = message AND (reason = 'stored' AND closed_at IS NULL) IS TRUE
      AND NOT EXISTS (SELECT FROM handstamp.blocked b WHERE b.consumer = d.consumer AND b.order_key = d.order_key);
    RETURN FOUND;
END $$;
-- It runs with the caller's privileges.
GRANT EXECUTE ON FUNCTION handstamp.delete_stored TO PUBLIC;

-- Copy the privileges of the progress table, so that existing roles need no new GRANT.
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid = 'handstamp.progress'::regclass AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON handstamp.queues, handstamp.crashes TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (19, 'queues');
