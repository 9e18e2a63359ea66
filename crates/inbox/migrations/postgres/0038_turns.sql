-- Lets keys, consumers and topics take turns, and keeps rows that are not due out of every search.
ALTER TABLE handstamp.dead_letters ADD COLUMN turn int4;
COMMENT ON COLUMN handstamp.dead_letters.turn IS 'A hash of its key, if that orders nothing.';
ALTER TABLE handstamp.timers ADD COLUMN turn int4 NOT NULL DEFAULT 0;
COMMENT ON COLUMN handstamp.timers.turn IS 'A small hash of its key, or 0.';
ALTER TABLE handstamp.consumers ADD COLUMN orders_jobs boolean NOT NULL DEFAULT true;
COMMENT ON COLUMN handstamp.consumers.orders_jobs IS 'Whether the key of a new job becomes its order key.';

DROP INDEX handstamp.dead_letters_untried;

-- Lists the rows without an order key by their turn. A retry without a key takes the turn of its unit.
CREATE INDEX dead_letters_turns ON handstamp.dead_letters (
    consumer, (attempts > 0 OR replays > 0),
    (CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END), replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND order_key IS NULL;
-- Tells which keys have untried rows that are due, as dead_letters_due does for retries.
CREATE INDEX dead_letters_keyed ON handstamp.dead_letters (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND attempts = 0 AND replays = 0
      AND (order_key IS NOT NULL OR turn IS NOT NULL);
-- Finds the running job of a key. Ordering by the expression selects this index.
CREATE INDEX dead_letters_taken ON handstamp.dead_letters (consumer, order_key, (id + 0))
    WHERE taken > 0 AND source = 'apply' AND order_key IS NOT NULL AND closed_at IS NULL;
-- The condition is always true. It keeps the planner from using this index to find a name or a key.
CREATE INDEX timers_turn ON handstamp.timers (consumer, destination, topic, turn, (due_ms + 0), id) WHERE turn >= 0;

-- Before 0.1.3, a worker could leave a dead letter in the order of its broker's unit, which blocks the whole unit.
UPDATE handstamp.dead_letters SET order_key = NULL WHERE order_key < '\x000000000001' AND closed_at IS NULL AND reason <> 'stored';
DELETE FROM handstamp.blocked AS b WHERE order_key < '\x000000000001' AND NOT EXISTS (
    SELECT 1 FROM handstamp.dead_letters d WHERE d.consumer = b.consumer AND d.order_key = b.order_key AND d.closed_at IS NULL);
-- Its `dlq drop` could also leave a blocked message with nothing to wait for. That needs an operator.
UPDATE handstamp.dead_letters SET replay_error = 'stopped by an operator'
WHERE reason = 'blocked' AND replay_at IS NULL AND id IN (
    SELECT (SELECT min(id) FROM handstamp.dead_letters d
            WHERE d.consumer = b.consumer AND d.order_key = b.order_key AND d.closed_at IS NULL)
    FROM handstamp.blocked b);

-- Returns what a worker has to do, so that an idle one needs only this statement. With `recent`, it reads only the rows
-- that have just become due, or are after those ids of dead_letters, outbox and sink_outbox.
-- Each ORDER BY selects an index.
CREATE OR REPLACE FUNCTION handstamp.poll(names text[], has_outbox boolean, recent int8[])
RETURNS TABLE (kind text, subject text, number int8) LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET enable_incremental_sort = off
SET jit = off SET plan_cache_mode = force_generic_plan SET lock_timeout = '1s' AS $$
DECLARE
    is_full boolean := cardinality(recent) = 0;
    since timestamptz := CASE WHEN is_full THEN '-infinity' ELSE now() - interval '2 s' END;
    -- With a constant, the planner would rewrite the condition, and no longer match the index.
    is_retry boolean := false;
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
             WHERE consumer = c.id AND closed_at IS NULL AND order_key IS NULL AND (attempts > 0 OR replays > 0) = is_retry
               AND CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END = -1
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC, id DESC LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND attempts = 0 AND replays = 0
               AND (order_key IS NOT NULL OR turn IS NOT NULL)
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC LIMIT 1),
            (SELECT true FROM handstamp.dead_letters
             WHERE consumer = c.id AND closed_at IS NULL AND (attempts > 0 OR replays > 0)
               AND replay_at BETWEEN since AND now() ORDER BY replay_at DESC LIMIT 1))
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

INSERT INTO handstamp.migrations (version, name) VALUES (38, 'turns');
