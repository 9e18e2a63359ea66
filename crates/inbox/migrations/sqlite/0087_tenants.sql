-- A tenant's rows take turns together, whether or not they have an order key.
ALTER TABLE handstamp_dead_letters ADD COLUMN tenant BLOB;

DROP INDEX handstamp_dead_letters_turns;
CREATE INDEX handstamp_dead_letters_turns ON handstamp_dead_letters (
    consumer, (attempts > 0 OR replays > 0),
    (CASE WHEN attempts > 0 OR replays > 0 THEN coalesce(turn, partition, unit, -1) ELSE coalesce(turn, -1) END), replay_at, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL AND (order_key IS NULL OR turn < -1);

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (87, 'tenants', 74);
