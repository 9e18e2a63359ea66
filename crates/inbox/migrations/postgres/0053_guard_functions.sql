-- The guard's procedures as functions. Before PostgreSQL 17, pg_stat_statements keeps an entry for each CALL with other
-- literals, but one for all such SELECTs. Older workers still call the procedures.

CREATE FUNCTION handstamp.guard_many(
    claim_xid xid8, settings text, lock_ms text, of_consumer int2, of_topic text, of_cluster text, of_topic_id uuid,
    partitions int4[], incarnations int8[], watermarks int8[], acknowledged int8[], ceilings int8[], anchors bytea[],
    ranges text[], is_ordered bool
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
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
    lock_ms := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
END $$;

CREATE FUNCTION handstamp.guard_one(
    claim_xid xid8, of_consumer int2, of_topic text, of_cluster text, of_topic_id uuid,
    of_partition int4, of_incarnation int8, watermark int8, acknowledged int8, ceiling int8, new_anchor bytea, applied text
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    address tid;
BEGIN
    IF pg_current_xact_id_if_assigned() = claim_xid THEN
        IF pg_relation_size('handstamp.progress', 'main') < 262144 THEN
            UPDATE handstamp.progress
            SET next = GREATEST(next, watermark), passed = GREATEST(passed, watermark), anchor = GREATEST(anchor, new_anchor),
                updated_at = now()
            WHERE consumer = of_consumer AND topic = of_topic AND partition = of_partition AND cluster = of_cluster
              AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged AND passed <= ceiling
              AND isempty(ahead);
        ELSE
            SELECT ctid INTO address FROM handstamp.progress
            WHERE consumer = of_consumer AND topic = of_topic AND partition BETWEEN of_partition AND of_partition
            ORDER BY partition DESC LIMIT 1 FOR NO KEY UPDATE;
            UPDATE handstamp.progress
            SET next = GREATEST(next, watermark), passed = GREATEST(passed, watermark), anchor = GREATEST(anchor, new_anchor),
                updated_at = now()
            WHERE ctid = address AND cluster = of_cluster
              AND topic_id = of_topic_id AND incarnation = of_incarnation AND next >= acknowledged AND passed <= ceiling
              AND isempty(ahead);
        END IF;
        IF FOUND THEN
            applied := set_config('lock_timeout', '0', true) || set_config('client_connection_check_interval', '0', true);
            RETURN;
        END IF;
    END IF;
    PERFORM handstamp.guard_many(claim_xid, NULL, NULL, of_consumer, of_topic, of_cluster, of_topic_id, ARRAY[of_partition],
                                    ARRAY[of_incarnation], ARRAY[watermark], ARRAY[acknowledged], ARRAY[ceiling],
                                    ARRAY[new_anchor], ARRAY[ARRAY['{}', '{}', applied]::text], true);
END $$;

GRANT EXECUTE ON FUNCTION handstamp.guard_many, handstamp.guard_one TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (53, 'guard_functions');
