-- Release 0.1.6 and earlier left `passed` at 0 in a new row. They recorded the offsets below `next` as skipped.
UPDATE handstamp_progress SET passed = next WHERE passed < next;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (78, 'passed_offsets', 74);
