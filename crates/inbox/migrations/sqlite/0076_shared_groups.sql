-- Under 0.1, several consumers could read a topic in one group. One that no worker of 0.2 has confirmed there gets a
-- placeholder, which keeps no other consumer out. Its next registration may have any group, and another handler.
UPDATE handstamp_consumers AS c
SET "group" = name || ' (unconfirmed)', is_renamed = true
WHERE sole_group IS DISTINCT FROM "group"
  AND EXISTS (SELECT 1 FROM handstamp_consumers other WHERE other.id <> c.id AND other."group" = c."group" AND EXISTS (
      SELECT value FROM json_each(other.topics) INTERSECT SELECT value FROM json_each(c.topics)));

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (76, 'shared_groups', 74);
