-- Added by version 4: how keys are forgotten.
INSERT INTO {sweeps} (consumer, window_seconds) VALUES (1, 1209600) ON CONFLICT DO NOTHING;
INSERT INTO {caught_up} (consumer, topic, partition, cluster, topic_id, caught_up_at)
VALUES (1, 'deposits', 0, 'cluster', <topic_id>, <now>) ON CONFLICT DO NOTHING;
