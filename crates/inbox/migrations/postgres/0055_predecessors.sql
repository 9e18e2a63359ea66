-- Records that a consumer takes over from one that ran without handstamp.
CREATE TABLE handstamp.predecessors (
    consumer int2 PRIMARY KEY,
    "group"  text,
    claim    text,
    is_open  boolean NOT NULL
);

CREATE TABLE handstamp.predecessor_gaps (
    consumer    int2 NOT NULL,
    topic       text NOT NULL,
    partition   int4 NOT NULL,
    accepted_to int8 NOT NULL,
    PRIMARY KEY (consumer, topic, partition)
);

-- Every role that runs a handler reads them.
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid = 'handstamp.consumers'::regclass AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format(
            'GRANT %s ON handstamp.predecessors, handstamp.predecessor_gaps TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (55, 'predecessors');
