-- Spaces out a consumer's external calls across processes.
CREATE TABLE handstamp_rate_limits (
    -- The turn of the last call, in Unix microseconds.
    last_micros INTEGER NOT NULL,
    consumer    INTEGER PRIMARY KEY
) STRICT;

INSERT INTO handstamp_migrations (version, name) VALUES (39, 'rate_limits');
