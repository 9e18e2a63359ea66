-- A claim finds the rejected and dropped messages with its event key.
CREATE INDEX handstamp_dead_letters_final ON handstamp_dead_letters (consumer, event_key)
    WHERE event_key IS NOT NULL AND (outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent'));

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (81, 'final_answers', 74);
