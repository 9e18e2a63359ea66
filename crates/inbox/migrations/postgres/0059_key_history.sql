-- Records what can have left a processed event without its key. An owner may trim the audit log, which had these facts.
CREATE TABLE handstamp.key_history (
    consumer int2 NOT NULL,
    event    text NOT NULL,
    PRIMARY KEY (consumer, event)
);

-- Every process that causes one writes an audit entry in the same transaction, whichever release it runs. An adoption is
-- logged as a reset, and one to offset 0 skips nothing.
CREATE FUNCTION handstamp.record_key_event() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    kind pg_catalog.text := CASE NEW.action
        WHEN 'upsert' THEN 'upsert'
        WHEN 'consumers accept-key' THEN 'key_changed'
        WHEN 'forget' THEN 'forgotten'
        WHEN 'progress drop' THEN 'progress_dropped'
        WHEN 'gap' THEN 'out_of_range'
        WHEN 'log truncation' THEN 'truncated'
        WHEN 'progress reset' THEN CASE WHEN NEW.details NOT LIKE '%"next":0%' THEN 'offsets_set' END
    END;
BEGIN
    IF kind IS NOT NULL THEN
        INSERT INTO handstamp.key_history (consumer, event)
        SELECT id, kind FROM handstamp.consumers WHERE name = NEW.consumer ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END $$;

LOCK TABLE handstamp.audit IN SHARE ROW EXCLUSIVE MODE;
CREATE TRIGGER audit_key_history AFTER INSERT ON handstamp.audit FOR EACH ROW EXECUTE FUNCTION handstamp.record_key_event();

-- The log names a consumer as it was called then, so a rename hides the earlier entries. It may also have been trimmed.
INSERT INTO handstamp.key_history (consumer, event)
SELECT c.id, event
FROM (SELECT consumer, CASE WHEN action = 'consumers rename' THEN 'renamed' ELSE CASE action
          WHEN 'upsert' THEN 'upsert'
          WHEN 'consumers accept-key' THEN 'key_changed'
          WHEN 'forget' THEN 'forgotten'
          WHEN 'progress drop' THEN 'progress_dropped'
          WHEN 'gap' THEN 'out_of_range'
          WHEN 'log truncation' THEN 'truncated'
          WHEN 'progress reset' THEN CASE WHEN details NOT LIKE '%"next":0%' THEN 'offsets_set' END
      END END AS event
      FROM handstamp.audit) AS a
JOIN handstamp.consumers c ON c.name = a.consumer WHERE event IS NOT NULL
UNION SELECT id, 'untracked' FROM handstamp.consumers;

-- Every role that reads the consumers or writes the audit log uses it.
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid IN ('handstamp.consumers'::regclass, 'handstamp.audit'::regclass)
          AND a.privilege_type IN ('SELECT', 'INSERT')
    LOOP
        EXECUTE format('GRANT %s ON handstamp.key_history TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (59, 'key_history', 57);
