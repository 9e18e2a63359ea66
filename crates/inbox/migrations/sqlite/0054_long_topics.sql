-- SQLite does not limit the size of an index row.

INSERT INTO handstamp_migrations (version, name) VALUES (54, 'long_topics');
