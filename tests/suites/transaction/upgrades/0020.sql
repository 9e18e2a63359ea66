-- Added by version 20: the hash of the canonical payload.
UPDATE {inbox} SET canonical = 1 WHERE consumer = 1 AND key = <key>;
