-- Jobs and events that wait for their time. Older workers ignore this table, so they cannot send one early.
CREATE TABLE handstamp.timers (
    due_ms      int8  NOT NULL,
    attempts    int4  NOT NULL DEFAULT 0,
    consumer    int2  NOT NULL,
    publisher   int2  NOT NULL,
    id          text  COLLATE "C" PRIMARY KEY,
    destination text  NOT NULL,
    topic       text  NOT NULL,
    name        text,
    event_id    text  NOT NULL,
    message_key bytea,
    payload     bytea,
    headers     bytea NOT NULL
) WITH (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000);
COMMENT ON COLUMN handstamp.timers.due_ms IS 'Unix milliseconds, by the database''s clock.';
COMMENT ON COLUMN handstamp.timers.attempts IS 'The failed attempts of a job that was postponed.';
COMMENT ON COLUMN handstamp.timers.consumer IS 'The consumer of a job, or 0 for an event. A job''s destination and topic are empty.';
CREATE INDEX timers_due ON handstamp.timers (due_ms, id);
CREATE UNIQUE INDEX timers_name ON handstamp.timers (name, consumer, destination, topic) WHERE name IS NOT NULL;

-- As `poll`. With `recent_ms`, it skips the older timers, which an open snapshot keeps after they have fired.
CREATE FUNCTION handstamp.poll_timers(recent_ms int8) RETURNS TABLE (kind text, subject text, number int8)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off
SET jit = off SET plan_cache_mode = force_generic_plan SET lock_timeout = '1s' AS $$
DECLARE
    now_ms int8 := floor(extract(epoch FROM statement_timestamp()) * 1000);
BEGIN
    RETURN QUERY SELECT 'rows', 'timers', pg_stat_get_dead_tuples('handstamp.timers'::regclass);
    RETURN QUERY SELECT 'timers', '', 0::int8 FROM handstamp.timers
                 WHERE due_ms BETWEEN coalesce(now_ms - recent_ms, 0) AND now_ms ORDER BY due_ms DESC LIMIT 1;
END $$;

-- It runs in the application's transaction, whose cached plans may date from an empty table.
CREATE FUNCTION handstamp.cancel_timer(of_name text, of_consumer text, of_destination text, of_topic text)
RETURNS SETOF text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    target int2 := CASE WHEN of_consumer IS NULL THEN 0 ELSE (SELECT id FROM handstamp.consumers WHERE name = of_consumer) END;
BEGIN
    RETURN QUERY DELETE FROM handstamp.timers
                 WHERE name = of_name AND consumer = target AND destination = of_destination AND topic = of_topic
                 RETURNING id;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.poll_timers, handstamp.cancel_timer TO PUBLIC;

-- Copy the privileges of the table that holds jobs, so that existing roles need no new GRANT.
DO $$
DECLARE
    acl record;
BEGIN
    FOR acl IN
        SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS grantee
        FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
        WHERE c.oid = 'handstamp.dead_letters'::regclass AND a.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
    LOOP
        EXECUTE format('GRANT %s ON handstamp.timers TO %s', acl.privilege_type, acl.grantee);
    END LOOP;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (32, 'timers');
