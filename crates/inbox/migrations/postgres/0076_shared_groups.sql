-- Under 0.1, several consumers could read a topic in one group. One that no worker of 0.2 has confirmed there gets a
-- placeholder, which keeps no other consumer out. Its next registration may have any group, and another handler.
UPDATE handstamp.consumers AS c
SET "group" = name || ' (unconfirmed)', is_renamed = true
WHERE sole_group IS DISTINCT FROM "group"
  AND EXISTS (SELECT 1 FROM handstamp.consumers other WHERE other.id <> c.id AND other."group" = c."group" AND other.topics && c.topics);

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (76, 'shared_groups', 74);
