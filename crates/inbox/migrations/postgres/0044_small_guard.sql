-- The guard of a transaction that has one message, in partition order. Without arrays it takes a third fewer instructions.
-- Unless everything is as usual, it changes nothing and leaves the decision to `guard_partitions`.
CREATE PROCEDURE handstamp.guard_message(
    claim_xid xid8, of_consumer int2, of_topic text, of_cluster text, of_topic_id uuid,
    of_partition int4, of_incarnation int8, watermark int8, acknowledged int8, ceiling int8, new_anchor bytea, applied text
) LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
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
            applied := set_config('lock_timeout', '0', true);
            RETURN;
        END IF;
    END IF;
    CALL handstamp.guard_partitions(claim_xid, NULL, NULL, of_consumer, of_topic, of_cluster, of_topic_id, ARRAY[of_partition],
                                    ARRAY[of_incarnation], ARRAY[watermark], ARRAY[acknowledged], ARRAY[ceiling],
                                    ARRAY[new_anchor], ARRAY[ARRAY['{}', '{}', applied]::text], true);
END $$;

GRANT EXECUTE ON PROCEDURE handstamp.guard_message TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (44, 'small_guard');
