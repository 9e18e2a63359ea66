-- Lets a migration exclude the programs that it would break. They read this column, and refuse to start.
ALTER TABLE handstamp_migrations ADD COLUMN oldest_program INTEGER;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (58, 'oldest_program', 57);
