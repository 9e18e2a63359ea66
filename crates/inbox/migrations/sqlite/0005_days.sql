-- PostgreSQL can keep keys by days. SQLite has no partitions: the number is taken, so that both have the same.
INSERT INTO handstamp_migrations (version, name) VALUES (5, 'days');
