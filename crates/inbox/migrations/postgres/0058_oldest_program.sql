-- Lets a migration exclude the programs that it would break. They read this column, and refuse to start.
ALTER TABLE handstamp.migrations ADD COLUMN oldest_program int4;

INSERT INTO handstamp.migrations (version, name, oldest_program) VALUES (58, 'oldest_program', 57);
