-- What operators do: dead letters that are to be run again, order keys that wait for one, and a record of every
-- intervention.
ALTER TABLE handstamp.dead_letters
    ADD COLUMN order_key    bytea,
    ADD COLUMN replay_at    timestamptz,
    ADD COLUMN replays      int4 NOT NULL DEFAULT 0,
    ADD COLUMN replay_error text,
    ADD COLUMN relay_at     timestamptz,
    ADD COLUMN relay_error  text;
COMMENT ON COLUMN handstamp.dead_letters.order_key IS
    'With order = key: the first 16 bytes of SHA-256 over topic, NUL and message key. Letters of one order key are replayed in the order of their offsets.';
COMMENT ON COLUMN handstamp.dead_letters.replay_at IS 'When somebody asked for a replay that is still to be done.';
COMMENT ON COLUMN handstamp.dead_letters.replays IS 'How often a replay has failed; replay_error is why the last one did.';
COMMENT ON COLUMN handstamp.dead_letters.relay_at IS
    'When it is copied to Kafka again, if that was refused; relay_error is why.';
CREATE INDEX dead_letters_order ON handstamp.dead_letters (consumer, order_key)
    WHERE order_key IS NOT NULL AND closed_at IS NULL;
CREATE INDEX dead_letters_replay ON handstamp.dead_letters (consumer, id)
    WHERE replay_at IS NOT NULL AND closed_at IS NULL;

-- Order keys with an open dead letter: what follows is parked behind it.
CREATE TABLE handstamp.blocked (
    consumer   int2        NOT NULL REFERENCES handstamp.consumers (id),
    order_key  bytea       NOT NULL,
    blocked_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (consumer, order_key)
);

CREATE TABLE handstamp.audit (
    id       int8        GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    at       timestamptz NOT NULL DEFAULT now(),
    role     text        NOT NULL DEFAULT session_user,
    operator text        NOT NULL,
    action   text        NOT NULL,
    consumer text,
    details  text        NOT NULL
);
COMMENT ON COLUMN handstamp.audit.operator IS 'Who ran the command, as its machine knows them: user@host.';
COMMENT ON COLUMN handstamp.audit.details IS 'A JSON object.';

INSERT INTO handstamp.migrations (version, name) VALUES (3, 'operations');
