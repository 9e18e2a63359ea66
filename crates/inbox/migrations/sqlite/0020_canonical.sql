-- The hash of a payload's canonical form, so that another encoding of an event is not a collision. NULL means that
-- `fingerprint` stands for it. `fingerprint` remains the hash of the raw bytes, which older workers compare.
ALTER TABLE handstamp_inbox ADD COLUMN canonical INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (20, 'canonical');
