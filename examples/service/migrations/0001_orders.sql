CREATE TABLE orders (
    id       text PRIMARY KEY,
    sku      text NOT NULL,
    quantity int4 NOT NULL CHECK (quantity > 0),
    paid     bool NOT NULL DEFAULT false
);

CREATE TABLE stock (
    sku      text PRIMARY KEY,
    reserved int8 NOT NULL
);

CREATE TABLE shipments (
    id        int8 GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    order_id  text NOT NULL REFERENCES orders,
    warehouse text NOT NULL
);
