-- Release 0.1 stored this option, which holds for every schedule.
UPDATE handstamp.timers SET schedule = replace(schedule, ' without overlap', '')
WHERE due_ms = 253402300799000 AND schedule LIKE '% without overlap';

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (79, 'schedule_rules', 74);
