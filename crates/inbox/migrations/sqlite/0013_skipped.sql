-- An operator can let a consumer go on later, and send it back: what it has never read is applied then, and nothing else.
-- Sets of offsets are written as PostgreSQL writes them: {[0,5),[7,9)}.
ALTER TABLE handstamp_progress ADD COLUMN ahead TEXT NOT NULL DEFAULT '{}';
ALTER TABLE handstamp_progress ADD COLUMN skipped TEXT NOT NULL DEFAULT '{}';
ALTER TABLE handstamp_progress ADD COLUMN log_end INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (13, 'skipped');
