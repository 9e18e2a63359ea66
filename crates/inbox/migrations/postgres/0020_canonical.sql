-- The hash of a payload's canonical form, so that another encoding of an event is not a collision. NULL means that
-- `fingerprint` stands for it. `fingerprint` remains the hash of the raw bytes, which older workers compare.
ALTER TABLE handstamp.inbox ADD COLUMN canonical int8;

INSERT INTO handstamp.migrations (version, name) VALUES (20, 'canonical');
