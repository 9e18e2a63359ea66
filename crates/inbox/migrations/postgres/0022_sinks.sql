-- Outbox events for destinations other than Kafka. Older relays send every row of the outbox table to Kafka.
-- The ids start above that table's, so that an id identifies one event.
CREATE TABLE handstamp.sink_outbox (
    id          int8        GENERATED ALWAYS AS IDENTITY (START WITH 1000000000000001) PRIMARY KEY,
    written_at  timestamptz NOT NULL DEFAULT now(),
    retry_at    timestamptz,
    consumer    int2        NOT NULL,
    destination text        NOT NULL,
    event_id    text        NOT NULL,
    topic       text        NOT NULL,
    message_key bytea,
    payload     bytea,
    headers     bytea       NOT NULL,
    error       text
);
CREATE INDEX sink_outbox_next ON handstamp.sink_outbox (destination, id);
-- A B-tree would limit the length of keys.
CREATE INDEX sink_outbox_refused ON handstamp.sink_outbox USING hash (message_key) WHERE retry_at IS NOT NULL;

-- The relay that is sending a batch to each destination. An operator who waits for it sets paused_until.
CREATE TABLE handstamp.relay_leases (
    destination  text        PRIMARY KEY,
    holder       uuid,
    expires_at   timestamptz NOT NULL DEFAULT '-infinity',
    paused_until timestamptz NOT NULL DEFAULT '-infinity'
);

-- Copy the privileges of the outbox table, so that existing roles need no new GRANT.
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid = 'handstamp.outbox'::regclass AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON handstamp.sink_outbox, handstamp.relay_leases TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (22, 'sinks');
