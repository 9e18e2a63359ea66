-- Returns a progress row's `ahead` after a transaction, or raises HS002. `ranges` has three multiranges: the offsets to
-- add, those that the row must already cover, and those that the transaction applies.
CREATE FUNCTION handstamp.guard_ahead(ahead int8multirange, next int8, watermark int8, ranges int8multirange[])
RETURNS int8multirange LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    IF ahead && ranges[3] OR NOT ahead + int8multirange(int8range(NULL, next)) @> ranges[2] THEN
        RAISE 'the progress row changed during the inbox transaction' USING ERRCODE = 'HS002';
    END IF;
    RETURN ahead + ranges[1] - int8multirange(int8range(NULL, GREATEST(next, watermark)));
END $$;

-- The guard for a transaction that may hold several partitions of a topic. Workers send it and COMMIT in one round trip,
-- because an error skips the rest of a query string. Older workers still call the function `guard`.
--
-- Each array has one element per partition. `ceilings` has the highest allowed `passed`, and `ranges` the last argument
-- of `guard_ahead`. `is_ordered` says that no partition adds to `ahead` or relies on it.
--
-- HS001: the open transaction is not the one that claimed the keys.
-- HS002: a progress row is not as the worker expects.
-- HS003: a batch has changed `settings`, and the detail has their new values. Or it has used a temporary table.
--
-- The index scan locks the rows in partition order. Under SERIALIZABLE, a sequential scan would also make all partitions
-- conflict. PostgreSQL initialises each expression again in every transaction, so the common path has few.
CREATE PROCEDURE handstamp.guard_partitions(
    claim_xid xid8, settings text, lock_ms text, of_consumer int2, of_topic text, of_cluster text, of_topic_id uuid,
    partitions int4[], incarnations int8[], watermarks int8[], acknowledged int8[], ceilings int8[], anchors bytea[],
    ranges text[], is_ordered bool
) LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    found_settings text;
    advanced int4;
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
    GET DIAGNOSTICS advanced = ROW_COUNT;
    IF advanced <> cardinality(partitions) THEN
        RAISE 'the progress row changed during the inbox transaction' USING ERRCODE = 'HS002';
    END IF;
    -- A deferred trigger could catch a lock timeout, and nothing rolls back a COMMIT. The worker cancels a long wait.
    lock_ms := set_config('lock_timeout', '0', true);
END $$;

-- They run with their caller's privileges, so this grants no access to the table.
GRANT EXECUTE ON ROUTINE handstamp.guard_ahead, handstamp.guard_partitions TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (28, 'partitions');
