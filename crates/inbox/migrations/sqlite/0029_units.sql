-- Retries keep the order of their message key. With one writer, nothing runs beside them, so there are no unit locks.

-- A hash of its ordering unit at a queue broker, -1 if it has none, or null if unknown.
ALTER TABLE handstamp_dead_letters ADD COLUMN unit INTEGER;
-- 0 until a later message passes it. It precedes only later rows with at least this value.
ALTER TABLE handstamp_dead_letters ADD COLUMN overtaken INTEGER NOT NULL DEFAULT 0;

-- The failed messages that do not block their message key.
CREATE INDEX handstamp_dead_letters_failed ON handstamp_dead_letters (consumer, coalesce(message_key, x''), overtaken)
    WHERE reason = 'failed' AND order_key IS NULL AND closed_at IS NULL
           AND (overtaken = 0 OR replay_at IS NOT NULL);
-- The scheduled messages that have been tried before.
CREATE INDEX handstamp_dead_letters_due ON handstamp_dead_letters (consumer, replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (attempts > 0 OR replays > 0);

INSERT INTO handstamp_migrations (version, name) VALUES (29, 'units');
