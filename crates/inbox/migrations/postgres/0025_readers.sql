ALTER TABLE handstamp.queues
    ADD COLUMN server    text,
    ADD COLUMN "group"   text,
    ADD COLUMN bookmark  text,
    ADD COLUMN prefetch  int4,
    ADD COLUMN starts    int4 NOT NULL DEFAULT 0,
    ADD COLUMN backlog   int8,
    ADD COLUMN probed_at int4,
    ADD COLUMN active_at int4;
COMMENT ON COLUMN handstamp.queues.server IS 'Tells queues with one name apart. Null until a worker that records it has started.';
COMMENT ON COLUMN handstamp.queues."group" IS 'The consumer group, if the broker has groups.';
COMMENT ON COLUMN handstamp.queues.bookmark IS 'Where reading resumes if the broker has lost the group.';
COMMENT ON COLUMN handstamp.queues.prefetch IS 'The most ordered messages that a worker may hold, and so return.';
COMMENT ON COLUMN handstamp.queues.starts IS 'How many workers in a row began to receive and died before their first messages were safe.';
COMMENT ON COLUMN handstamp.queues.backlog IS 'How many messages waited in the broker at probed_at.';
COMMENT ON COLUMN handstamp.queues.active_at IS 'When a worker last held a message.';

-- A Redis group is named after its consumer unless the source names one, and must keep that name after a rename.
UPDATE handstamp.queues q SET "group" = c.name FROM handstamp.consumers c WHERE c.id = q.consumer AND q.source LIKE 'redis:%';

-- An older worker may return this many messages at once.
UPDATE handstamp.queues SET prefetch = 10000 WHERE source LIKE 'rabbitmq:%';

INSERT INTO handstamp.migrations (version, name) VALUES (25, 'readers');
