-- Added by version 8: calls outside the database.
INSERT INTO {leases} (effect, consumer, open_calls, event_key, idempotency_key) VALUES (<key>, 1, 1, <key>, '<event>');
