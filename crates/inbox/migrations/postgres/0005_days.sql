-- Keys that carry their time (UUIDs of version 7) can be kept by days, so that what is forgotten goes at once, with its
-- table. Each consumer that wants it has a table below this one, and below that one a table for each day of its keys. There is
-- none for the rest: a key whose day is missing cannot be stored, and the worker makes the day.
CREATE TABLE handstamp.inbox_by_day (
    at          int4  NOT NULL,
    consumer    int2  NOT NULL,
    key         bytea NOT NULL,
    fingerprint int8,
    PRIMARY KEY (consumer, key)
) PARTITION BY LIST (consumer);
COMMENT ON TABLE handstamp.inbox_by_day IS
    'As handstamp.inbox, for consumers that say inbox = by_day: their keys are UUIDs of version 7.';

CREATE OR REPLACE VIEW handstamp.processed_messages AS
SELECT c.name AS consumer,
       CASE get_byte(i.key, 0)
           WHEN 1 THEN encode(substr(i.key, 2), 'hex')::uuid::text
           WHEN 2 THEN convert_from(substr(i.key, 2), 'UTF8')
           ELSE encode(i.key, 'hex')
       END AS message_id,
       timestamptz '2020-01-01 00:00:00+00' + i.at * interval '1 second' AS processed_at
FROM (SELECT at, consumer, key FROM handstamp.inbox
      UNION ALL
      SELECT at, consumer, key FROM handstamp.inbox_by_day) i
JOIN handstamp.consumers c ON c.id = i.consumer;

-- The functions below run with the rights of whoever installs them, so that a worker needs none of its own to make and
-- drop tables. They touch nothing but tables below handstamp.inbox_by_day.

-- The name of a day's table, or of a consumer's.
CREATE FUNCTION handstamp.day_table(consumer int2, day date DEFAULT NULL) RETURNS text
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp
AS $$ SELECT 'inbox_by_day_' || consumer || COALESCE('_' || to_char(day, 'YYYYMMDD'), '') $$;

-- The first key of a day: the byte 1 for a UUID, then milliseconds since 1970 in six bytes.
CREATE FUNCTION handstamp.first_key(day date) RETURNS bytea
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp
AS $$ SELECT decode('01' || lpad(to_hex((day - date '1970-01-01')::int8 * 86400000), 12, '0'), 'hex') $$;

-- The days that a consumer has tables for.
CREATE FUNCTION handstamp.days(consumer int2) RETURNS SETOF date
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp
AS $$
    SELECT to_date(right(child.relname, 8), 'YYYYMMDD')
    FROM pg_inherits
    JOIN pg_class child ON child.oid = inhrelid
    WHERE inhparent = to_regclass('handstamp.' || handstamp.day_table(consumer))
$$;

-- Makes the table of a day; false if it is there. Attaching does not wait for claims, nor claims for it.
CREATE FUNCTION handstamp.make_day(consumer int2, day date) RETURNS bool
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
AS $$
DECLARE
    parent text := handstamp.day_table(consumer);
    child text := handstamp.day_table(consumer, day);
BEGIN
    -- One at a time for a consumer.
    PERFORM FROM handstamp.consumers WHERE id = consumer FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RAISE EXCEPTION 'there is no consumer %', consumer;
    END IF;
    IF to_regclass('handstamp.' || parent) IS NULL THEN
        EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day) PARTITION BY RANGE (key)', parent);
        EXECUTE format('ALTER TABLE handstamp.inbox_by_day ATTACH PARTITION handstamp.%I FOR VALUES IN (%s)',
                       parent, consumer);
    END IF;
    IF to_regclass('handstamp.' || child) IS NOT NULL THEN
        RETURN false;
    END IF;
    EXECUTE format('CREATE TABLE handstamp.%I (LIKE handstamp.inbox_by_day)', child);
    EXECUTE format('ALTER TABLE handstamp.%I ATTACH PARTITION handstamp.%I FOR VALUES FROM (%L) TO (%L)',
                   parent, child, handstamp.first_key(day), handstamp.first_key(day + 1));
    RETURN true;
END $$;

-- Lets nobody store keys of a day until the transaction ends, if all that are there were stamped before the horizon: how many,
-- and when the youngest was stamped. No row if there is one that was not.
CREATE FUNCTION handstamp.close_day(consumer int2, day date, horizon int4, OUT keys int8, OUT youngest int4)
RETURNS SETOF record
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms'
AS $$
BEGIN
    EXECUTE format('LOCK TABLE handstamp.%I IN SHARE MODE', handstamp.day_table(consumer, day));
    EXECUTE format('SELECT count(*), max(at) FROM handstamp.%I', handstamp.day_table(consumer, day))
        INTO keys, youngest;
    IF youngest IS NULL OR youngest < horizon THEN
        RETURN NEXT;
    END IF;
END $$;

-- Empties a day that is closed. That waits for nobody but those who look up keys of that day; dropping its table would wait for
-- everybody who stores any key of the consumer, and hold up the others meanwhile.
CREATE FUNCTION handstamp.empty_day(consumer int2, day date) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms'
AS $$
BEGIN
    EXECUTE format('TRUNCATE handstamp.%I', handstamp.day_table(consumer, day));
END $$;

-- Drops the table of a day, if there is nothing in it; whether it did.
CREATE FUNCTION handstamp.drop_day(consumer int2, day date) RETURNS bool
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '200ms'
AS $$
DECLARE
    parent text := handstamp.day_table(consumer);
    child text := handstamp.day_table(consumer, day);
    empty bool;
BEGIN
    EXECUTE format('LOCK TABLE handstamp.%I IN ACCESS EXCLUSIVE MODE', parent);
    EXECUTE format('LOCK TABLE handstamp.%I IN ACCESS EXCLUSIVE MODE', child);
    EXECUTE format('SELECT NOT EXISTS (SELECT FROM handstamp.%I)', child) INTO empty;
    IF empty THEN
        EXECUTE format('DROP TABLE handstamp.%I', child);
    END IF;
    RETURN empty;
END $$;

REVOKE ALL ON FUNCTION handstamp.make_day, handstamp.close_day, handstamp.empty_day, handstamp.drop_day FROM PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (5, 'days');
