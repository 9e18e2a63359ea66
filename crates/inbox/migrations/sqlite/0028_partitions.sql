-- PostgreSQL gains a procedure that saves round trips. SQLite has none, and only keeps its version in step.

INSERT INTO handstamp_migrations (version, name) VALUES (28, 'partitions');
