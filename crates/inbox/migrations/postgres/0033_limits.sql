-- Tightens the settings of an inbox transaction on a connection whose own settings the caller has not cached. Parsing
-- and planning these expressions each time would cost more than the claim. Times are in milliseconds.
CREATE PROCEDURE handstamp.limit_transaction(statement_ms int4, lock_ms int4, idle_ms int4, client_check_ms int4)
LANGUAGE plpgsql AS $$
DECLARE
    own_statement_ms numeric;
    unused text;
BEGIN
    IF concat(current_setting('statement_timeout'), current_setting('lock_timeout'),
              current_setting('idle_in_transaction_session_timeout'),
              current_setting('client_connection_check_interval')) <> '0000' THEN
        own_statement_ms := nullif(extract(epoch FROM current_setting('statement_timeout')::interval) * 1000, 0);
        statement_ms := LEAST(statement_ms, own_statement_ms);
        -- A lock wait must end before the statement times out, which would count as the handler's failure.
        lock_ms := LEAST(lock_ms, ceil(own_statement_ms * 0.75),
                         nullif(extract(epoch FROM current_setting('lock_timeout')::interval) * 1000, 0));
        idle_ms := LEAST(idle_ms,
            nullif(extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval) * 1000, 0));
        client_check_ms := LEAST(client_check_ms,
            nullif(extract(epoch FROM current_setting('client_connection_check_interval')::interval) * 1000, 0));
    END IF;
    unused := concat(
        set_config('synchronous_commit',
                   CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true),
        set_config('statement_timeout', statement_ms::text, true),
        set_config('lock_timeout', lock_ms::text, true),
        set_config('idle_in_transaction_session_timeout', idle_ms::text, true),
        -- Servers on some other systems refuse this setting.
        CASE WHEN version() LIKE '%linux%' THEN set_config('client_connection_check_interval', client_check_ms::text, true) END);
END $$;

GRANT EXECUTE ON PROCEDURE handstamp.limit_transaction TO PUBLIC;

-- Creates a day's table, and returns false if it exists. Waiting for a row lock does not refresh the catalogue cache, so
-- to_regclass can miss a table that the lock's previous holder created.
CREATE OR REPLACE FUNCTION handstamp.make_day(consumer int2, day date) RETURNS bool
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
AS $$
DECLARE
    parent text := handstamp.day_table(consumer);
    child text := handstamp.day_table(consumer, day);
BEGIN
    PERFORM FROM handstamp.consumers WHERE id = consumer FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'there is no consumer %', consumer;
    END IF;
    IF to_regclass('handstamp.' || parent) IS NULL THEN
        BEGIN
            EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day) PARTITION BY RANGE (key)', parent);
            EXECUTE format('ALTER TABLE handstamp.inbox_by_day ATTACH PARTITION handstamp.%I FOR VALUES IN (%s)',
                           parent, consumer);
        EXCEPTION WHEN duplicate_table THEN
            NULL;
        END;
    END IF;
    IF to_regclass('handstamp.' || child) IS NOT NULL THEN
        RETURN false;
    END IF;
    BEGIN
        EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day)', child);
    EXCEPTION WHEN duplicate_table THEN
        RETURN false;
    END;
    EXECUTE format('ALTER TABLE handstamp.%I ATTACH PARTITION handstamp.%I FOR VALUES FROM (%L) TO (%L)',
                   parent, child, handstamp.first_key(day), handstamp.first_key(day + 1));
    RETURN true;
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (33, 'limits');
