CREATE TABLE stock_reports (
    night    timestamptz NOT NULL,
    sku      text NOT NULL,
    reserved int8 NOT NULL
);
