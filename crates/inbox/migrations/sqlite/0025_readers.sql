-- Tells queues with one name apart. Null until a worker that records it has started.
ALTER TABLE handstamp_queues ADD COLUMN server TEXT;
-- The consumer group, if the broker has groups.
ALTER TABLE handstamp_queues ADD COLUMN "group" TEXT;
-- Where reading resumes if the broker has lost the group.
ALTER TABLE handstamp_queues ADD COLUMN bookmark TEXT;
-- The most ordered messages that a worker may hold, and so return.
ALTER TABLE handstamp_queues ADD COLUMN prefetch INTEGER;
-- How many messages waited in the broker at probed_at.
ALTER TABLE handstamp_queues ADD COLUMN starts INTEGER NOT NULL DEFAULT 0;
ALTER TABLE handstamp_queues ADD COLUMN backlog INTEGER;
ALTER TABLE handstamp_queues ADD COLUMN probed_at INTEGER;
-- When a worker last held a message.
ALTER TABLE handstamp_queues ADD COLUMN active_at INTEGER;

-- A Redis group is named after its consumer unless the source names one, and must keep that name after a rename.
UPDATE handstamp_queues SET "group" = (SELECT name FROM handstamp_consumers WHERE id = consumer) WHERE source LIKE 'redis:%';

-- An older worker may return this many messages at once.
UPDATE handstamp_queues SET prefetch = 10000 WHERE source LIKE 'rabbitmq:%';

INSERT INTO handstamp_migrations (version, name) VALUES (25, 'readers');
