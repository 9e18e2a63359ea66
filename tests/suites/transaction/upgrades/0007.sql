-- Added by version 7: what handlers publish.
INSERT INTO {outbox} (<shard>consumer, event_id, topic, payload, headers)
VALUES (<0>1, '<event>', 'invoices', <bytes>, <headers>);
