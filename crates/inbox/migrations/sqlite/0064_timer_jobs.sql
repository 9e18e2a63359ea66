-- A timer's job keeps the timer's name, and a schedule finds its unfinished run.
ALTER TABLE handstamp_dead_letters ADD COLUMN timer_name TEXT;

CREATE INDEX handstamp_dead_letters_timer ON handstamp_dead_letters (consumer, timer_name)
    WHERE timer_name IS NOT NULL AND closed_at IS NULL;

-- A period's job has the headers `event_id` and `period_due` first. The ids of one schedule share their last 22 bytes.
CREATE INDEX handstamp_dead_letters_series ON handstamp_dead_letters (consumer, substr(headers, 31, 22))
    WHERE replay_at IS NOT NULL AND substr(headers, 53, 14) = x'0000000a706572696f645f647565';

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (64, 'timer_jobs', 57);
