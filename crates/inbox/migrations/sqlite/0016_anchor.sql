-- After log truncation other records take the offsets of processed ones. The anchor lets a worker detect that.
-- The newest record fetched. Big endian: fetch position (8 bytes), offset (8), leader epoch (4), digest (8).
ALTER TABLE handstamp_progress ADD COLUMN anchor BLOB;

INSERT INTO handstamp_migrations (version, name) VALUES (16, 'anchor');
