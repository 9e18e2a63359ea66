-- Spaces out a consumer's external calls across processes.
CREATE TABLE handstamp.rate_limits (
    last_micros int8 NOT NULL,
    consumer    int2 PRIMARY KEY
);
COMMENT ON COLUMN handstamp.rate_limits.last_micros IS 'The turn of the last call, in Unix microseconds.';

-- Copy the privileges of the table of calls, so that existing roles need no new GRANT.
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid = 'handstamp.leases'::regclass AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON handstamp.rate_limits TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (39, 'rate_limits');
