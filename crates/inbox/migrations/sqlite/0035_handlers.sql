-- Lets the rename guard recognise a handler while a deploy moves it, whichever version registered last.
ALTER TABLE handstamp_consumers ADD COLUMN former_handler TEXT NOT NULL DEFAULT '';

INSERT INTO handstamp_migrations (version, name) VALUES (35, 'handlers');
