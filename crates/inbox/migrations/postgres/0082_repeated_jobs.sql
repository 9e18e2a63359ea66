-- A repeated submission writes nothing, so its commit would not wait for a synchronous standby. A row lock writes WAL.
CREATE FUNCTION handstamp.await_standby(of_consumer text) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF current_setting('synchronous_standby_names') <> '' THEN
        PERFORM FROM handstamp.consumers WHERE name = of_consumer FOR KEY SHARE;
    END IF;
    RETURN true;
END $$;

GRANT EXECUTE ON FUNCTION handstamp.await_standby TO PUBLIC;

CREATE OR REPLACE FUNCTION handstamp.is_new_job(of_consumer text, job_id text, digest bytea, payload bytea, job_key bytea, headers bytea,
                                     is_due boolean)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    copy pg_catalog.record;
    options pg_catalog.record;
    envelope pg_catalog.bytea;
    contents pg_catalog.int8;
    plain pg_catalog.int8[];
    is_same boolean;
BEGIN
    SELECT * INTO copy FROM handstamp.find_jobs(of_consumer, ARRAY[job_id], digest) AS found_job
    WHERE EXISTS (SELECT FROM handstamp.consumers c JOIN handstamp.job_options o ON o.consumer = c.id
                  WHERE c.name = of_consumer AND o.on_reuse IS NOT NULL)
       OR found_job.payload IS NULL OR found_job.payload = is_new_job.payload
          AND handstamp.job_envelope(found_job.job_key, found_job.headers)
              IS NOT DISTINCT FROM handstamp.job_envelope(is_new_job.job_key, is_new_job.headers)
    ORDER BY array_position('{decided,applied,waiting,postponed,failed,timer,cancelled}', found_job.state),
             found_job.payload IS DISTINCT FROM is_new_job.payload LIMIT 1;
    IF NOT FOUND THEN RETURN true; END IF;
    PERFORM handstamp.await_standby(of_consumer);
    IF copy.state = 'decided' THEN
        RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_needs_operator', MESSAGE = format(
            'a job was not submitted, because the job with its id may have taken effect, has a failure job, or was stopped; '
            'see row %s with `handstamp dlq show`, or use a new id', copy.row_id);
    ELSIF copy.state IN ('failed', 'cancelled') THEN
        RAISE object_not_in_prerequisite_state USING CONSTRAINT = 'job_has_ended', MESSAGE = format(
            'a job was not submitted, because the job with its id has failed or was cancelled (row %s); '
            'use a new id, or run that again with `handstamp.retry_job` (`handstamp dlq replay` without `key = job_id`)', copy.row_id);
    END IF;
    SELECT o.on_reuse, coalesce(o.volatile, '[]')::jsonb AS volatile INTO options
    FROM handstamp.consumers c LEFT JOIN handstamp.job_options o ON o.consumer = c.id WHERE c.name = of_consumer;
    envelope := handstamp.job_envelope(job_key, headers);
    contents := handstamp.payload_hash(payload, options.volatile);
    IF copy.state = 'applied' THEN
        plain := ARRAY[handstamp.short_hash(payload), handstamp.payload_hash(payload, '[]'), contents];
        is_same := copy.fingerprint IS NULL OR copy.fingerprint = ANY (plain)
            OR CASE WHEN envelope IS NULL THEN copy.canonical = plain[2]
                    ELSE copy.fingerprint = handstamp.short_hash(int8send(contents) || envelope) END;
    ELSE
        is_same := copy.payload IS NULL OR contents = handstamp.payload_hash(copy.payload, options.volatile)
            AND envelope IS NOT DISTINCT FROM handstamp.job_envelope(copy.job_key, copy.headers);
    END IF;
    IF is_same IS NOT TRUE AND options.on_reuse = 'refuse' THEN
        RAISE unique_violation USING CONSTRAINT = 'job_id_reused', MESSAGE =
            'a job was not submitted, because the job with its id has another payload, job key or headers; use a new id';
    END IF;
    IF is_same AND is_due AND copy.state = 'postponed' THEN PERFORM handstamp.wake_job(copy.row_id); END IF;
    RETURN is_same IS TRUE AND copy.state = 'timer';
END $$;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (82, 'repeated_jobs', 74);
