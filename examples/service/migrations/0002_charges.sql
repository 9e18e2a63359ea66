ALTER TABLE orders
    ALTER id SET DEFAULT gen_random_uuid()::text,
    ADD customer  text NOT NULL DEFAULT '',
    ADD charge_id int8,
    ADD cancelled bool NOT NULL DEFAULT false;

-- The records of the stand-in in src/provider.rs.
CREATE TABLE provider_charges (
    id              int8 GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    idempotency_key text NOT NULL UNIQUE,
    order_id        text NOT NULL
);
