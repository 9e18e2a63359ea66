-- PostgreSQL gains a function that saves a round trip. SQLite has no round trips, and only keeps its version in step.

INSERT INTO handstamp_migrations (version, name) VALUES (17, 'guard');
