-- Dead letters that are run again, and stored messages, are counted when a worker takes them.
ALTER TABLE handstamp_dead_letters ADD COLUMN taken INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name) VALUES (12, 'taken');
