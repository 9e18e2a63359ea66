-- Lets keys, consumers and topics take turns, and keeps rows that are not due out of every search.
ALTER TABLE handstamp_dead_letters ADD COLUMN turn INTEGER;
ALTER TABLE handstamp_timers ADD COLUMN turn INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_consumers ADD COLUMN orders_jobs INTEGER NOT NULL DEFAULT 1;

-- Lists the rows without an order key by their turn. A retry without a key takes the turn of its unit.
CREATE INDEX handstamp_dead_letters_turns ON handstamp_dead_letters (
    consumer, (attempts > 0 OR replays > 0),
    (CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END), replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND order_key IS NULL;
-- Tells which keys have untried rows that are due, as dead_letters_due does for retries.
CREATE INDEX handstamp_dead_letters_keyed ON handstamp_dead_letters (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND attempts = 0 AND replays = 0
      AND (order_key IS NOT NULL OR turn IS NOT NULL);
-- Finds the running job of a key. Ordering by the expression selects this index.
CREATE INDEX handstamp_dead_letters_taken ON handstamp_dead_letters (consumer, order_key, (id + 0))
    WHERE taken > 0 AND source = 'apply' AND order_key IS NOT NULL AND closed_at IS NULL;
-- The condition is always true. It keeps the planner from using this index to find a name or a key.
CREATE INDEX handstamp_timers_turn ON handstamp_timers (consumer, destination, topic, turn, (due_ms + 0), id) WHERE turn >= 0;

-- Before 0.1.3, a worker could leave a dead letter in the order of its broker's unit, which blocks the whole unit.
UPDATE handstamp_dead_letters SET order_key = NULL WHERE order_key < x'000000000001' AND closed_at IS NULL AND reason <> 'stored';
DELETE FROM handstamp_blocked AS b WHERE order_key < x'000000000001' AND NOT EXISTS (
    SELECT 1 FROM handstamp_dead_letters d WHERE d.consumer = b.consumer AND d.order_key = b.order_key AND d.closed_at IS NULL);
-- Its `dlq drop` could also leave a blocked message with nothing to wait for. That needs an operator.
UPDATE handstamp_dead_letters SET replay_error = 'stopped by an operator'
WHERE reason = 'blocked' AND replay_at IS NULL AND id IN (
    SELECT (SELECT min(id) FROM handstamp_dead_letters d
            WHERE d.consumer = b.consumer AND d.order_key = b.order_key AND d.closed_at IS NULL)
    FROM handstamp_blocked b);

INSERT INTO handstamp_migrations (version, name) VALUES (38, 'turns');
