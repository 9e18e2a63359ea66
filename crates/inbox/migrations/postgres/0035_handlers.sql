-- Lets the rename guard recognise a handler while a deploy moves it, whichever version registered last.
ALTER TABLE handstamp.consumers ADD COLUMN former_handler text NOT NULL DEFAULT '';
COMMENT ON COLUMN handstamp.consumers.former_handler IS 'The other path that it has run under most recently, or empty.';

INSERT INTO handstamp.migrations (version, name) VALUES (35, 'handlers');
