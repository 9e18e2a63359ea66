-- Lets a named timer repeat. Its `due_ms` is then the last second of the year 9999, so older workers never fire it.
ALTER TABLE handstamp_timers ADD COLUMN schedule TEXT;
-- When a repeating timer is next due, in Unix milliseconds.
ALTER TABLE handstamp_timers ADD COLUMN next_ms INTEGER NOT NULL DEFAULT 0;
-- For a fixed time of day, that period on its zone's clock.
ALTER TABLE handstamp_timers ADD COLUMN local_ms INTEGER NOT NULL DEFAULT 0;
-- How far a test has moved its schedule's clock ahead of the database's.
ALTER TABLE handstamp_timers ADD COLUMN ahead_ms INTEGER NOT NULL DEFAULT 0;
-- How many of its periods have not run, because a later one was due too.
ALTER TABLE handstamp_timers ADD COLUMN missed INTEGER NOT NULL DEFAULT 0;
-- For the schedule of an attribute, whose name is empty: until when no other replaces it.
ALTER TABLE handstamp_timers ADD COLUMN declared_until INTEGER NOT NULL DEFAULT 0;
CREATE INDEX handstamp_timers_repeating ON handstamp_timers (consumer, next_ms, id) WHERE due_ms = 253402300799000;

INSERT INTO handstamp_migrations (version, name) VALUES (40, 'schedules');
