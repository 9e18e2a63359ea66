-- Only programs of 0.1 call these routines.
DROP ROUTINE IF EXISTS handstamp.enter_units, handstamp.oldest_failed, handstamp.sample_failed, handstamp.has_other_copy,
    handstamp.has_other_copies, handstamp.replace_job, handstamp.resubmit_jobs;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (75, 'unused_routines', 74);
