-- Calls that handlers make outside the database (`effect = lease(…)`), each written before it is made and gone with the
-- transaction that applies its message.
CREATE TABLE handstamp.leases (
    effect          bytea   PRIMARY KEY,
    consumer        int2    NOT NULL REFERENCES handstamp.consumers (id),
    token           int8    NOT NULL DEFAULT 0,
    open_calls      int4    NOT NULL DEFAULT 0,
    confirmed       boolean NOT NULL DEFAULT false,
    dropped         boolean NOT NULL DEFAULT false,
    called_at       timestamptz,
    locked_until    timestamptz,
    event_key       bytea   NOT NULL,
    idempotency_key text    NOT NULL
) WITH (fillfactor = 70);
COMMENT ON COLUMN handstamp.leases.effect IS 'SHA-256 of idempotency_key, which can be long.';
COMMENT ON COLUMN handstamp.leases.token IS 'Raised by whoever calls: one who held the lease before can finish nothing.';
COMMENT ON COLUMN handstamp.leases.open_calls IS 'Calls that were made and may have done their work.';
COMMENT ON COLUMN handstamp.leases.confirmed IS 'Somebody who knows says that one has.';
COMMENT ON COLUMN handstamp.leases.dropped IS 'An operator has dropped the dead letter of the event, and so dealt with its calls.';

ALTER TABLE handstamp.dead_letters ADD COLUMN asked_at timestamptz;
COMMENT ON COLUMN handstamp.dead_letters.asked_at IS
    'When an operator last asked for a replay: that decides about calls before, not about one that is lost since.';

INSERT INTO handstamp.migrations (version, name) VALUES (8, 'leases');
