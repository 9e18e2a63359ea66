-- Keeps the order and the pace of retries without reading or writing a whole backlog.

-- Whether a redelivery gave the row its order key.
ALTER TABLE handstamp_dead_letters ADD COLUMN gained_order_key INTEGER NOT NULL DEFAULT 0;

-- Until when the automatic retries of its unit wait, even if they are due.
ALTER TABLE handstamp_dead_letters ADD COLUMN unit_rests_until INTEGER;
CREATE INDEX handstamp_dead_letters_resting ON handstamp_dead_letters (consumer, unit_rests_until)
    WHERE unit_rests_until IS NOT NULL;

-- Lists the failed messages that share an order, oldest first. Without a message key they must also share a unit.
-- The unit -2 is unknown, and -3 stands for any.
DROP INDEX handstamp_dead_letters_failed;
CREATE INDEX handstamp_dead_letters_failed ON handstamp_dead_letters
    (consumer, coalesce(message_key, x''), overtaken, coalesce(topic, source),
     (CASE WHEN message_key IS NULL THEN coalesce(partition, unit, -2) ELSE -3 END), id)
    WHERE reason = 'failed' AND order_key IS NULL AND closed_at IS NULL AND (overtaken = 0 OR replay_at IS NOT NULL);

INSERT INTO handstamp_migrations (version, name) VALUES (34, 'backlogs');
