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
    FOR lagging IN SELECT * FROM handstamp.lagging_sequences() LOOP
        -- Inserts and other repairs continue meanwhile. The margin keeps this from setting a sequence back.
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

INSERT INTO handstamp.migrations (version, name) VALUES (31, 'shared');
