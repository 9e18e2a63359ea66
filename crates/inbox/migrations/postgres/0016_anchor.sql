-- After log truncation other records take the offsets of processed ones. The anchor lets a worker detect that.
ALTER TABLE handstamp.progress ADD COLUMN anchor bytea;
COMMENT ON COLUMN handstamp.progress.anchor IS
    'The newest record fetched. Big endian: fetch position (8 bytes), offset (8), leader epoch (4), digest (8).';

INSERT INTO handstamp.migrations (version, name) VALUES (16, 'anchor');
