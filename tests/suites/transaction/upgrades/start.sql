-- What a program of any version writes when it starts.
INSERT INTO {consumers} (id, name, key_definition, handler, "group", topics)
VALUES (1, 'Credits', '<definition>', '<handler>', 'Credits', <topics>);
INSERT INTO {progress} (consumer, topic, partition, cluster, topic_id, next)
VALUES (1, 'deposits', 0, 'cluster', <topic_id>, 0);
