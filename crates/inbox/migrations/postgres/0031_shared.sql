-- For a database that is shared, dumped and moved. Older workers keep running.

-- Returns the last id that a table's sequence gave out. A service's role has no privilege on the sequences.
CREATE FUNCTION handstamp.last_id(of_table text) RETURNS int8
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
BEGIN
    CASE of_table
        WHEN 'dead_letters' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.dead_letters_id_seq;
        WHEN 'outbox' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.outbox_id_seq;
        WHEN 'sink_outbox' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.sink_outbox_id_seq;
        WHEN 'audit' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.audit_id_seq;
    END CASE;
END $$;

-- Returns the tables that have an id above their sequence, as after a move by logical replication.
CREATE FUNCTION handstamp.lagging_sequences() RETURNS TABLE (of_table text, highest int8)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    -- Each sequence is read after the statement's snapshot, so a concurrent insert does not count.
    RETURN QUERY SELECT * FROM (VALUES
        ('dead_letters', (SELECT id FROM handstamp.dead_letters WHERE id > (SELECT handstamp.last_id('dead_letters'))
                          ORDER BY id DESC LIMIT 1)),
        ('outbox', (SELECT max(id) FROM handstamp.outbox WHERE shard = ANY (ARRAY(SELECT generate_series(0, 63)::int2))
                      AND id > (SELECT handstamp.last_id('outbox')))),
        ('sink_outbox', (SELECT id FROM handstamp.sink_outbox WHERE id > (SELECT handstamp.last_id('sink_outbox'))
                         ORDER BY id DESC LIMIT 1)),
        ('audit', (SELECT id FROM handstamp.audit WHERE id > (SELECT handstamp.last_id('audit')) ORDER BY id DESC LIMIT 1))
    ) AS tables (name, id) WHERE id IS NOT NULL;
END $$;

-- Advances those sequences, and returns their tables.
CREATE FUNCTION handstamp.repair_sequences() RETURNS SETOF text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    lagging record;
BEGIN
    IF NOT EXISTS (SELECT FROM handstamp.lagging_sequences()) THEN RETURN; END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended('handstamp.repair_sequences', 0));
    FOR lagging IN SELECT * FROM handstamp.lagging_sequences() LOOP
        -- Inserts continue meanwhile. The margin keeps this from setting a sequence back.
        PERFORM setval('handstamp.' || lagging.of_table || '_id_seq',
                       greatest(lagging.highest, handstamp.last_id(lagging.of_table)) + 100000);
        RETURN NEXT lagging.of_table;
    END LOOP;
END $$;

-- They reveal only ids, and only to roles that may use the schema.
GRANT EXECUTE ON FUNCTION handstamp.last_id, handstamp.lagging_sequences, handstamp.repair_sequences TO PUBLIC;

-- An open snapshot keeps every version of a progress row. An index lists them by address, and new versions get higher
-- addresses, so a backward scan finds the live one at once. That takes a second statement, which a small table spares.
CREATE OR REPLACE PROCEDURE handstamp.guard_partitions(
    claim_xid xid8, settings text, lock_ms text, of_consumer int2, of_topic text, of_cluster text, of_topic_id uuid,
    partitions int4[], incarnations int8[], watermarks int8[], acknowledged int8[], ceilings int8[], anchors bytea[],
    ranges text[], is_ordered bool
) LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    found_settings text;
    advanced int4;
    addresses tid[];
BEGIN
    IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid OR settings IS NOT NULL OR lock_ms IS NOT NULL THEN
        IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid THEN
            RAISE 'the handler ended its inbox transaction' USING ERRCODE = 'HS001';
        END IF;
        IF settings IS NOT NULL THEN
            found_settings := concat_ws(chr(31), current_setting('role'), current_setting('session_authorization'),
                current_setting('search_path'), current_setting('TimeZone'), current_setting('DateStyle'),
                current_setting('IntervalStyle'), current_setting('row_security'),
                current_setting('session_replication_role'), current_setting('application_name'),
                current_setting('default_text_search_config'));
            IF found_settings <> settings OR pg_my_temp_schema() <> 0 THEN
                IF found_settings <> settings THEN
                    RAISE 'the handler changed a setting in a batch' USING ERRCODE = 'HS003', DETAIL = found_settings;
                -- The locks tell this transaction's temporary tables from those that others left in the session.
                ELSIF EXISTS (SELECT FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON pg_class.oid = relation
                              WHERE pid = pg_backend_pid() AND relnamespace = pg_my_temp_schema()) THEN
                    RAISE 'the handler used a temporary table in a batch' USING ERRCODE = 'HS003';
                END IF;
            END IF;
        END IF;
        lock_ms := set_config('lock_timeout', coalesce(lock_ms, current_setting('lock_timeout')), true);
    END IF;
    IF pg_relation_size('handstamp.progress', 'main') < 262144 THEN
        -- Every condition is on the row itself, so after a concurrent update PostgreSQL rechecks the newest version.
        UPDATE handstamp.progress
        SET next = GREATEST(next, watermarks[array_position(partitions, partition)]),
            passed = GREATEST(passed, watermarks[array_position(partitions, partition)]),
            anchor = GREATEST(anchor, anchors[array_position(partitions, partition)]),
            ahead = CASE WHEN is_ordered AND isempty(ahead) THEN ahead ELSE handstamp.guard_ahead(
                ahead, next, watermarks[array_position(partitions, partition)],
                ranges[array_position(partitions, partition)]::int8multirange[]) END,
            updated_at = now()
        WHERE consumer = of_consumer AND topic = of_topic AND partition = ANY (partitions) AND cluster = of_cluster
          AND topic_id = of_topic_id AND incarnation = incarnations[array_position(partitions, partition)]
          AND next >= acknowledged[array_position(partitions, partition)]
          AND passed <= ceilings[array_position(partitions, partition)];
    ELSE
        addresses := ARRAY(SELECT (SELECT ctid FROM handstamp.progress
                                   WHERE consumer = of_consumer AND topic = of_topic AND partition BETWEEN number AND number
                                   ORDER BY partition DESC LIMIT 1 FOR NO KEY UPDATE)
                           FROM (SELECT unnest(partitions) ORDER BY 1) AS in_lock_order (number));
        UPDATE handstamp.progress
        SET next = GREATEST(next, watermarks[array_position(partitions, partition)]),
            passed = GREATEST(passed, watermarks[array_position(partitions, partition)]),
            anchor = GREATEST(anchor, anchors[array_position(partitions, partition)]),
            ahead = CASE WHEN is_ordered AND isempty(ahead) THEN ahead ELSE handstamp.guard_ahead(
                ahead, next, watermarks[array_position(partitions, partition)],
                ranges[array_position(partitions, partition)]::int8multirange[]) END,
            updated_at = now()
        WHERE ctid = ANY (addresses) AND cluster = of_cluster
          AND topic_id = of_topic_id AND incarnation = incarnations[array_position(partitions, partition)]
          AND next >= acknowledged[array_position(partitions, partition)]
          AND passed <= ceilings[array_position(partitions, partition)];
    END IF;
    GET DIAGNOSTICS advanced = ROW_COUNT;
    IF advanced <> cardinality(partitions) THEN
        RAISE 'the progress row changed during the inbox transaction' USING ERRCODE = 'HS002';
    END IF;
    -- A deferred trigger could catch a lock timeout, and nothing rolls back a COMMIT. The worker cancels a long wait.
    lock_ms := set_config('lock_timeout', '0', true);
END $$;

-- Returns a table's last id and, from `probe_from` on, the transactions that may still commit a lower one. They are
-- unknown if one is prepared, or if sessions cache ids.
CREATE FUNCTION handstamp.id_status(of_table text, probe_from int8, OUT epoch text, OUT last_id int8, OUT writers text)
LANGUAGE plpgsql AS $$
DECLARE
    sequence regclass := 'handstamp.' || of_table || '_id_seq';
BEGIN
    epoch := concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), pg_relation_filepath(sequence));
    last_id := handstamp.last_id(of_table);
    IF last_id >= probe_from THEN
        SELECT coalesce(string_agg(virtualtransaction, ' '), '') INTO writers FROM pg_catalog.pg_locks
        WHERE relation = ('handstamp.' || of_table)::regclass AND mode = 'RowExclusiveLock'
          AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
        HAVING count(*) = count(pid) AND (SELECT seqcache FROM pg_catalog.pg_sequence WHERE seqrelid = sequence) = 1;
    END IF;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.id_status TO PUBLIC;

-- With these, no poll passes scheduled retries or dead letters. Ordering by the expression selects its index.
CREATE INDEX dead_letters_untried ON handstamp.dead_letters (consumer, (id + 0))
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND attempts = 0 AND replays = 0;
CREATE INDEX dead_letters_unretried ON handstamp.dead_letters (consumer, parked_at)
    WHERE replay_at IS NULL AND closed_at IS NULL AND reason = 'failed';

-- Returns what a worker has to do, so that an idle one needs only this statement. With `recent`, it reads only the rows
-- after those ids of dead_letters, outbox and sink_outbox. Each ORDER BY selects an index.
CREATE FUNCTION handstamp.poll(names text[], has_outbox boolean, recent int8[])
RETURNS TABLE (kind text, subject text, number int8) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET enable_incremental_sort = off
SET jit = off SET plan_cache_mode = force_generic_plan SET lock_timeout = '1s' AS $$
DECLARE
    is_full boolean := cardinality(recent) = 0;
    shards int2[] := ARRAY(SELECT generate_series(0, 63));
BEGIN
    IF is_full THEN recent := '{0,0,0}'; END IF;
    RETURN QUERY SELECT facts.kind, t, facts.number
    FROM unnest('{dead_letters,outbox,sink_outbox}'::text[]) AS t,
         LATERAL (VALUES ('last_id', handstamp.last_id(t)),
                         ('rows', pg_stat_get_dead_tuples(to_regclass('handstamp.' || t)))) AS facts (kind, number);
    RETURN QUERY SELECT facts.kind, c.name, 0::int8 FROM handstamp.consumers c, LATERAL (
        SELECT (SELECT id FROM handstamp.dead_letters
                WHERE (consumer, id) > (c.id, recent[1]) AND consumer <= c.id AND replay_at IS NOT NULL AND closed_at IS NULL
                ORDER BY consumer, id LIMIT 1) AS scheduled OFFSET 0
    ) AS first, LATERAL (
        SELECT 'paused' WHERE c.paused IS NOT NULL
        UNION ALL SELECT 'due' WHERE coalesce(
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND id + 0 >= scheduled AND replay_at <= now() AND closed_at IS NULL
               AND attempts = 0 AND replays = 0 ORDER BY id + 0 LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND (attempts > 0 OR replays > 0)
               AND replay_at BETWEEN CASE WHEN is_full THEN '-infinity' ELSE now() - interval '1 min' END AND now()
             ORDER BY replay_at DESC LIMIT 1))
        UNION ALL SELECT 'waiting' WHERE scheduled IS NOT NULL OR is_full AND coalesce(
            (SELECT true FROM handstamp.dead_letters WHERE consumer = c.id AND order_key IS NOT NULL AND closed_at IS NULL
             ORDER BY order_key, id LIMIT 1),
            (SELECT true FROM handstamp.dead_letters WHERE consumer = c.id AND reason = 'early' AND closed_at IS NULL LIMIT 1))
        UNION ALL (SELECT 'parked' FROM handstamp.dead_letters
                   WHERE is_full AND consumer = c.id AND closed_at IS NULL AND reason <> 'stored' AND event_key IS NOT NULL
                   ORDER BY event_key LIMIT 1)
        UNION ALL (SELECT 'unretried' FROM handstamp.dead_letters
                   WHERE is_full AND consumer = c.id AND closed_at IS NULL AND reason = 'failed' AND replay_at IS NULL
                   ORDER BY parked_at LIMIT 1)
    ) AS facts (kind) WHERE c.name = ANY (names);
    IF NOT has_outbox THEN RETURN; END IF;
    RETURN QUERY SELECT 'events', 'kafka', 0::int8 FROM handstamp.outbox WHERE shard = ANY (shards) AND id > recent[2]
                 ORDER BY shard, id LIMIT 1;
    IF is_full THEN
        RETURN QUERY WITH RECURSIVE sinks (name) AS (
            (SELECT destination FROM handstamp.sink_outbox ORDER BY 1 LIMIT 1)
            UNION ALL SELECT (SELECT destination FROM handstamp.sink_outbox WHERE destination > name ORDER BY 1 LIMIT 1)
            FROM sinks WHERE name IS NOT NULL
        ) SELECT 'events', name, 0::int8 FROM sinks WHERE name IS NOT NULL;
    ELSE
        RETURN QUERY SELECT DISTINCT 'events', destination, 0::int8
                     FROM (SELECT destination FROM handstamp.sink_outbox WHERE id > recent[3] ORDER BY id) AS events;
    END IF;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.poll TO PUBLIC;

ALTER TABLE handstamp.relay_leases ADD COLUMN route text, ADD COLUMN is_claimed boolean NOT NULL DEFAULT false,
    ADD COLUMN other_route text, ADD COLUMN other_until timestamptz;
COMMENT ON COLUMN handstamp.relay_leases.route IS 'The cluster and partitioner that every relay of the destination must use.';
COMMENT ON COLUMN handstamp.relay_leases.is_claimed IS 'Whether an operator or a worker that publishes chose the route.';
COMMENT ON COLUMN handstamp.relay_leases.other_route IS 'The route of a relay that disagrees, until other_until.';

INSERT INTO handstamp.migrations (version, name) VALUES (31, 'shared');
