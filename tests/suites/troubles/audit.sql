-- An audit trail with one author per transaction: the first purchase that it writes.
CREATE TABLE authors (transaction xid8 PRIMARY KEY, author text NOT NULL);
CREATE TABLE changes (transaction xid8 NOT NULL, purchase text NOT NULL);

CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO authors VALUES (pg_current_xact_id(), NEW.id) ON CONFLICT DO NOTHING;
    INSERT INTO changes VALUES (pg_current_xact_id(), NEW.id);
    -- Lets other calls end meanwhile, so that a worker could group their writes.
    PERFORM pg_sleep(0.01);
    RETURN NULL;
END $$;

CREATE TRIGGER audit AFTER INSERT ON purchases FOR EACH ROW EXECUTE FUNCTION audit();
