-- For a database that is shared, dumped and moved. Older workers keep running.

-- Returns the last id that a table's sequence gave out. A service's role has no privilege on the sequences.
CREATE FUNCTION handstamp.last_id(of_table text) RETURNS int8
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
BEGIN
    CASE of_table
        WHEN 'dead_letters' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.dead_letters_id_seq;
        WHEN 'outbox' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.outbox_id_seq;
        WHEN 'sink_outbox' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.sink_outbox_id_seq;
        WHEN 'audit' THEN RETURN last_value - 1 + is_called::int4 FROM handstamp.audit_id_seq;
    END CASE;
END $$;

-- Returns the tables that have an id above their sequence, as after a move by logical replication.
CREATE FUNCTION handstamp.lagging_sequences() RETURNS TABLE (of_table text, highest int8)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_sort = off SET jit = off AS $$
BEGIN
    -- Each sequence is read after the statement's snapshot, so a concurrent insert does not count.
    RETURN QUERY SELECT * FROM (VALUES
        ('dead_letters', (SELECT id FROM handstamp.dead_letters WHERE id > (SELECT handstamp.last_id('dead_letters'))
                          ORDER BY id DESC LIMIT 1)),
        ('outbox', (SELECT max(id) FROM handstamp.outbox WHERE shard = ANY (ARRAY(SELECT generate_series(0, 63)::int2))
                      AND id > (SELECT handstamp.last_id('outbox')))),
        ('sink_outbox', (SELECT id FROM handstamp.sink_outbox WHERE id > (SELECT handstamp.last_id('sink_outbox'))
                         ORDER BY id DESC LIMIT 1)),
        ('audit', (SELECT id FROM handstamp.audit WHERE id > (SELECT handstamp.last_id('audit')) ORDER BY id DESC LIMIT 1))
    ) AS tables (name, id) WHERE id IS NOT NULL;
END $$;

-- Advances those sequences, and returns their tables.
CREATE FUNCTION handstamp.repair_sequences() RETURNS SETOF text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    lagging record;
BEGIN
    FOR lagging IN SELECT * FROM handstamp.lagging_sequences() LOOP
        -- Inserts and other repairs continue meanwhile. The margin keeps this from setting a sequence back.
        PERFORM setval('handstamp.' || lagging.of_table || '_id_seq',
                       greatest(lagging.highest, handstamp.last_id(lagging.of_table)) + 100000);
        RETURN NEXT lagging.of_table;
    END LOOP;
END $$;

-- They reveal only ids, and only to roles that may use the schema.
GRANT EXECUTE ON FUNCTION handstamp.last_id, handstamp.lagging_sequences, handstamp.repair_sequences TO PUBLIC;

INSERT INTO handstamp.migrations (version, name) VALUES (31, 'shared');
