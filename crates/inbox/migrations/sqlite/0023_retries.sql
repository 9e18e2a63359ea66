-- When a dead letter's automatic retries began. replay_at holds the next retry, and is null once they have ended.
ALTER TABLE handstamp_dead_letters ADD COLUMN retrying_since INTEGER;

INSERT INTO handstamp_migrations (version, name) VALUES (23, 'retries');
