-- Only workers of 0.1.6 and older call these routines, and only a relay of 0.1.4 or older needs the index.
DROP ROUTINE IF EXISTS handstamp.delete_stored, handstamp.failed_with_keys, handstamp.guard, handstamp.guard_message,
    handstamp.guard_partitions;

LOCK TABLE handstamp.sink_outbox IN ACCESS EXCLUSIVE MODE;
DROP INDEX IF EXISTS handstamp.sink_outbox_refused;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (60, 'unused_objects', 57);
