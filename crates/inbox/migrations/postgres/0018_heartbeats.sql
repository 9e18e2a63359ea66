-- Worker status for the console and `doctor`. Processing never reads these tables.
-- Times are Unix seconds by the database clock.
CREATE TABLE handstamp.heartbeats (
    consumer   int2 NOT NULL,
    worker     uuid NOT NULL,
    seen_at    int8 NOT NULL,
    applied    int8 NOT NULL,
    duplicates int8 NOT NULL,
    status     text NOT NULL,
    PRIMARY KEY (consumer, worker)
) WITH (fillfactor = 50);
COMMENT ON TABLE handstamp.heartbeats IS 'The latest report of each worker. Counts are totals since the worker started.';
COMMENT ON COLUMN handstamp.heartbeats.status IS 'A JSON object: host, partitions, problems and exit error.';

CREATE TABLE handstamp.activity (
    consumer   int2 NOT NULL,
    at         int8 NOT NULL,
    applied    int8 NOT NULL,
    duplicates int8 NOT NULL,
    PRIMARY KEY (consumer, at)
);
COMMENT ON TABLE handstamp.activity IS 'Message counts in ten-second buckets.';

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
        EXECUTE format('GRANT %s ON handstamp.heartbeats, handstamp.activity TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (18, 'heartbeats');
