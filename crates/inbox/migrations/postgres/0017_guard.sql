-- The guard: the last statement of an inbox transaction. It advances the progress row, or raises an error.
-- Because an error skips the rest of a query string, the worker can send it and COMMIT in one round trip.
--
-- HS001: the open transaction is not the one that claimed the keys.
-- HS002: the progress row is not as the worker expects.
--
-- Under SERIALIZABLE, a sequential scan of this small table would make all partitions conflict.
CREATE FUNCTION handstamp.guard(
    claim_xid xid8, of_consumer int4, of_topic bytea, of_partition int4, of_cluster bytea, of_topic_id uuid,
    of_incarnation int4, watermark int8, acknowledged int8, ceiling int8, new_anchor bytea,
    added int8multirange, relied int8multirange, applied int8multirange
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF pg_current_xact_id_if_assigned() IS DISTINCT FROM claim_xid THEN
        RAISE 'the handler ended its inbox transaction' USING ERRCODE = 'HS001';
    END IF;
    -- The common case has a cheaper plan: no offset is processed out of order.
    IF isempty(added) AND isempty(relied) THEN
        UPDATE handstamp.progress
        SET next = GREATEST(next, watermark), passed = GREATEST(passed, watermark),
            anchor = GREATEST(anchor, new_anchor), updated_at = now()
        WHERE consumer = of_consumer AND topic = convert_from(of_topic, 'UTF8') AND partition = of_partition
          AND cluster = convert_from(of_cluster, 'UTF8') AND topic_id = of_topic_id AND incarnation = of_incarnation
          AND next >= acknowledged AND passed <= ceiling AND isempty(ahead);
        IF FOUND THEN
            RETURN;
        END IF;
    END IF;
    -- Every condition is on the row itself, so after a concurrent update PostgreSQL rechecks the newest version.
    UPDATE handstamp.progress
    SET next = GREATEST(next, watermark), passed = GREATEST(passed, watermark),
        anchor = GREATEST(anchor, new_anchor), updated_at = now(),
        ahead = ahead + added - int8multirange(int8range(NULL, GREATEST(next, watermark)))
    WHERE consumer = of_consumer AND topic = convert_from(of_topic, 'UTF8') AND partition = of_partition
      AND cluster = convert_from(of_cluster, 'UTF8') AND topic_id = of_topic_id AND incarnation = of_incarnation
      AND next >= acknowledged AND passed <= ceiling
      AND ahead + int8multirange(int8range(NULL, next)) @> relied
      AND NOT ahead && applied;
    IF NOT FOUND THEN
        RAISE 'the progress row changed during the inbox transaction' USING ERRCODE = 'HS002';
    END IF;
END $$;

-- It runs with its caller's privileges, so this grants no access to the table.
GRANT EXECUTE ON FUNCTION handstamp.guard TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (17, 'guard');
