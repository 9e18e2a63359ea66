-- Records what can have left a processed event without its key. An owner may trim the audit log, which had these facts.
CREATE TABLE handstamp_key_history (
    consumer INTEGER NOT NULL,
    event    TEXT NOT NULL,
    PRIMARY KEY (consumer, event)
) STRICT, WITHOUT ROWID;

-- Every process that causes one writes an audit entry in the same transaction, whichever release it runs. An adoption is
-- logged as a reset, and one to offset 0 skips nothing.
CREATE TRIGGER handstamp_audit_key_history AFTER INSERT ON handstamp_audit
BEGIN
    INSERT INTO handstamp_key_history (consumer, event)
    SELECT id, event FROM handstamp_consumers, (SELECT CASE NEW.action
        WHEN 'upsert' THEN 'upsert'
        WHEN 'consumers accept-key' THEN 'key_changed'
        WHEN 'forget' THEN 'forgotten'
        WHEN 'progress drop' THEN 'progress_dropped'
        WHEN 'gap' THEN 'out_of_range'
        WHEN 'log truncation' THEN 'truncated'
        WHEN 'progress reset' THEN CASE WHEN NEW.details NOT LIKE '%"next":0%' THEN 'offsets_set' END
    END AS event)
    WHERE name = NEW.consumer AND event IS NOT NULL ON CONFLICT DO NOTHING;
END;

-- The log names a consumer as it was called then, so a rename hides the earlier entries. It may also have been trimmed.
INSERT INTO handstamp_key_history (consumer, event)
SELECT c.id, event
FROM (SELECT consumer, CASE WHEN action = 'consumers rename' THEN 'renamed' ELSE CASE action
          WHEN 'upsert' THEN 'upsert'
          WHEN 'consumers accept-key' THEN 'key_changed'
          WHEN 'forget' THEN 'forgotten'
          WHEN 'progress drop' THEN 'progress_dropped'
          WHEN 'gap' THEN 'out_of_range'
          WHEN 'log truncation' THEN 'truncated'
          WHEN 'progress reset' THEN CASE WHEN details NOT LIKE '%"next":0%' THEN 'offsets_set' END
      END END AS event
      FROM handstamp_audit) AS a
JOIN handstamp_consumers c ON c.name = a.consumer WHERE event IS NOT NULL
UNION SELECT id, 'untracked' FROM handstamp_consumers;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (59, 'key_history', 57);
