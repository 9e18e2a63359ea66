-- Added by version 9: what handlers say about messages.
INSERT INTO {results} (consumer, at, event_key, result) VALUES (1, <now>, <key>, '"said"');
