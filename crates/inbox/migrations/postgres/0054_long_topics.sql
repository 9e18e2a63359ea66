-- Dropping an index needs the exclusive lock. Taking it later would deadlock with a relay that has read its events.
LOCK TABLE handstamp.outbox IN ACCESS EXCLUSIVE MODE;

-- A long topic exceeded this index's rows, so a relay could record neither its refusal nor the rest of its round.
DROP INDEX handstamp.outbox_refused;
CREATE INDEX outbox_refused ON handstamp.outbox (shard, id) WHERE retry_at IS NOT NULL;

CREATE OR REPLACE FUNCTION handstamp.write_event(topic text, payload bytea, id text, key bytea, headers bytea, via text)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    is_repaired boolean;
BEGIN
    -- Kafka's default limit is just above these, and an event that it refuses blocks its key.
    IF topic IS NULL OR length(payload) > 1000000 THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event needs a topic, and a payload of at most 1000000 bytes';
    ELSIF octet_length(topic) + coalesce(length(payload), 0) + coalesce(octet_length(id), 36) + coalesce(length(key), 0)
          + length(headers) > 1048000 THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'an event''s topic, payload, id, key and headers must total at most 1048000 bytes';
    ELSIF id IS NULL THEN
        id := handstamp.uuid_at((date_part('epoch', clock_timestamp()) * 1000)::int8);
    ELSIF id = '' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'an event''s id is empty; omit it to generate one';
    END IF;
    LOOP
        IF via IS NULL OR via = 'kafka' THEN
            -- As `NewEvent::shard`.
            INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
            VALUES (get_byte(sha256(convert_to(topic, 'UTF8') || E'\\000'::bytea || coalesce(key, convert_to(id, 'UTF8'))), 0) % 64,
                    0, id, topic, key, payload, headers)
            ON CONFLICT DO NOTHING;
        ELSIF via COLLATE "C" ~ '^[A-Za-z0-9_.-]{1,64}$' THEN
            INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
            VALUES (via, 0, id, topic, key, payload, headers)
            ON CONFLICT DO NOTHING;
        ELSE
            RAISE invalid_parameter_value USING MESSAGE = format(
                'invalid destination %L: use 1 to 64 ASCII letters, digits, `-`, `_` or `.`', via);
        END IF;
        IF FOUND THEN RETURN id; END IF;
        EXIT WHEN is_repaired;
        PERFORM handstamp.repair_sequences();
        is_repaired := true;
    END LOOP;
    RAISE 'an insert into the outbox wrote no row; remove any trigger, rule or unique index that was added to it';
END $$;

INSERT INTO handstamp.migrations (version, name) VALUES (54, 'long_topics');
