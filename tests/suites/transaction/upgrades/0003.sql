-- Two messages: one is applied, and the next is given up.
INSERT INTO {inbox} (at, consumer, key, fingerprint) VALUES (<now>, 1, <key>, NULL);
INSERT INTO effect (event) VALUES ('<event>');
INSERT INTO {dead_letters}
    (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", event_key, payload, headers, order_key)
VALUES (1, 'failed', 'no', 5, 'cluster', 'deposits', <topic_id>, 0, <offset> + 1, NULL, <bytes>, <headers>, <bytes>)
ON CONFLICT DO NOTHING;
UPDATE {progress} SET next = <offset> + 2, passed = <offset> + 2
WHERE consumer = 1 AND topic = 'deposits' AND partition = 0 AND cluster = 'cluster' AND topic_id = <topic_id>
  AND incarnation = 1 AND next = <offset>;
INSERT INTO {blocked} (consumer, order_key) VALUES (1, <bytes>) ON CONFLICT DO NOTHING;
